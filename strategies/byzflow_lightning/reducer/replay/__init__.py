"""Find a faulty device: all ranks compute the same forward and backward pass, and compare it operation by operation.

`calls` records a call of the network, and `inputs` sends it. Each rank runs its `passes` without `side_effects`, and
summarizes their `operations`. `comparison` looks for equal inputs with other results. `replay_check` drives all this.
With FSDP, `seeded_products` take the place of the calls.
"""
