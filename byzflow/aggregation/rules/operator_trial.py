"""A few rounds on made-up updates, which show what an operator does not declare, such as reading coordinates."""

from collections.abc import Mapping
from typing import Any

import torch

from byzflow.common.global_rngs import fork_global_rngs
from byzflow.layout import create_on_cpu
from byzflow.operators import Operator
from byzflow.rows import Rows

TRIAL_ROUNDS = 3


@create_on_cpu
def try_operator(
    operator: Operator, *, has_layers: bool, is_sharded: bool, has_server: bool = True
) -> Mapping[str, Any]:
    """Return the state after the last round. Raises the operator's errors."""
    generator = torch.Generator().manual_seed(7)
    updates = 1 + torch.randn(operator.min_senders + 4, 5, 16, generator=generator) / 4
    rows = Rows.of([{"weight": x[:4], "bias": x[4]} for x in updates] if has_layers else updates.flatten(1))
    extras: dict[str, Any] = {}
    if operator.needs_server_update and has_server:
        extras["server"] = rows.layout.restore(list(rows.sources[0]))
    if operator.needs_server_loss:
        extras["server_loss"] = compute_sample_loss
    if is_sharded:
        rows = rows.shard(lambda only_part: only_part)
    state: Mapping[str, Any] = {}
    with fork_global_rngs():
        for _ in range(TRIAL_ROUNDS):
            state = operator.run(rows, nonfinite="raise", audit=True, **{**extras, **state}).state
    return state


def compute_sample_loss(candidate: Any) -> float:
    """Return the squared distance of a result, in any form of a row, to the point that has 1 in each coordinate."""
    return sum(float((leaf.cpu().double() - 1).square().sum()) for leaf in Rows.of([candidate]).sources[0])
