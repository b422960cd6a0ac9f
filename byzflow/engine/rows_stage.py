"""Run the last stage of a chain if it is a `RowsOperator`, which reads the rows itself."""

from collections.abc import Callable, Mapping
from typing import Any

import torch

from byzflow.engine.declared_state import close_state, replace_state_extras
from byzflow.engine.extras import convert_state_to_per_row
from byzflow.engine.result import FrozenArrays
from byzflow.engine.screening import ScreenedMixing, screen_chain_output
from byzflow.engine.walk import RowsChainMixer
from byzflow.errors import ContractError
from byzflow.gram import Floats
from byzflow.layout import Flat, call_on_rows
from byzflow.operators import RowsOperator


def run_rows_operator(
    operator: RowsOperator, mixer: RowsChainMixer, extras: Mapping[str, Any], audit: bool | None
) -> tuple[list[Flat], Floats | None, dict[str, Any], FrozenArrays, Any]:
    """Return the operator's output rows, flat, and the weight of each input row of the chain in them.

    The weights are None without an audit, or if the operator reports none. Then follow the declared state, the
    frozen arrays, and the clipped sum.
    """
    frozen: FrozenArrays = ()
    clipped = None
    if isinstance(operator, ScreenedMixing):
        result, state, frozen, clipped = screen_chain_output(
            operator, mixer.rows, mixer.parts[0].n, extras, bool(audit)
        )
        answers = [result.answer]
        weights = result.weights
    else:
        method: Callable[..., Any] = operator.explained if audit else operator.produce
        n = mixer.rows.n
        arguments = replace_state_extras(operator, extras, n)
        output = call_on_rows(mixer.rows.layout.device, method, mixer.rows, **arguments)
        state = convert_state_to_per_row(operator, close_state(operator, arguments, n), n, mixer.parts[0].n)
        answers, weights = output if audit else (output, None)
    sizes = [leaf.numel for leaf in mixer.rows.layout.leaves]
    if not isinstance(answers, list) or any(list(map(torch.numel, row)) != sizes for row in answers):
        expected = f"a list of rows, each a list of flat tensors with {' and '.join(map(str, sizes))} numbers"
        raise ContractError(f"{operator.name}: produce(rows) must return {expected}")
    if weights is None:
        return answers, None, state, frozen, clipped
    shares = weights.numpy()[None]
    return answers, shares if mixer.mixing is None else shares @ mixer.mixing, state, frozen, clipped
