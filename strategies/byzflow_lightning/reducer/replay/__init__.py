"""Find a faulty device: all ranks compute the same forward and backward pass, and compare it operation by operation.

`calls` records a call of the network, and `inputs` sends it. Each rank runs it without `side_effects`, and summarizes
its `operations`. `comparison` looks for equal inputs with different results, and `replay_check` drives all this.
"""
