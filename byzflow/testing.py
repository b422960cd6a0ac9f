"""The contract for every operator, byzflow's own and those of plugins.

    from byzflow.testing import check_operator

    def test_contract():
        check_operator(MyRule(f=2))

`check_backend("mine://host")` does the same for a backend of workers. The first check that fails raises AssertionError
with the expected and the actual result.
"""

import math
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.actors.conformance import check_backend as check_backend
from byzflow.aggregation.arrays.layers import needs_layers
from byzflow.aggregation.memory.exclusion import list_exclusions
from byzflow.aggregation.round.receiver import Receiver, RoundFacts
from byzflow.aggregation.rules.operator_trial import compute_sample_loss
from byzflow.aggregation.rules.stages import list_stages
from byzflow.aggregation.state import index_state_by_node, state_to_extras
from byzflow.engine.declared_state import get_declared_state, get_sender_state
from byzflow.engine.extras import COMMON_EXTRAS, RowNumbers, get_declared_extras, get_per_row_extras
from byzflow.engine.passes.interface import compute_inner_products
from byzflow.errors import NotEnoughSenders, RowsError
from byzflow.gram import Gram
from byzflow.layout import create_on_cpu
from byzflow.operators import METHODS, Attack, Chain, Mixing, Operator, PreAggregator, get_keyword_names
from byzflow.places import find_places
from byzflow.poisoning import LocalAttack
from byzflow.registry.plugins import installed
from byzflow.registry.spec import parse
from byzflow.rows import Rows
from byzflow.server import RobustServer

DTYPES = (torch.float64, torch.float32, torch.bfloat16, torch.float16)
DIMENSION = 37
STATE_ROUNDS = 12
FLOAT_ARRAYS = ("weight", "bias")


@create_on_cpu
def check_operator(operator: Operator | str, f: int | None = None) -> None:
    """Test an operator against the plugin contract; raise AssertionError on failure. `f` is as in `byzflow.parse`.

    It then writes to stderr where the operator runs, as `byzflow show` reports it.
    """
    operator = parse(operator, f=f)
    for check in CHECKS:
        check(operator)
    for place, support in find_places(operator).items():
        sys.stderr.write(f"{operator} in {place}: {support}\n")


def make_sample_rows(
    operator: Operator, d: int = DIMENSION, dtype: torch.dtype = torch.float64, extra_rows: int = 4
) -> Tensor:
    """Return rows around 1, (n, d) or as in `shape_rows`, with n = `min_senders` + `extra_rows`."""
    generator = torch.Generator().manual_seed(7)
    n = operator.min_senders + extra_rows
    return shape_rows(operator, (1 + torch.randn(n, d, generator=generator, dtype=torch.float64) / 4).to(dtype))


def shape_rows(operator: Operator, rows: Tensor) -> Tensor:
    """Return rows (n, d) as the operator takes them: unchanged, or as (n, d / k, k) if it needs matrices."""
    if not operator.needs_matrices or rows.ndim != 2:
        return rows
    return rows.reshape(len(rows), -1, math.gcd(rows.shape[1], 16))


def make_sample_extras(operator: Operator, rows: Tensor) -> dict[str, Any]:
    """Return a plausible value for each extra of the operator. Vectors are near the rows."""
    extras: dict[str, Any] = {}
    for k, name in enumerate(operator.vectors, start=1):
        extras[name] = rows.double().mean(0) * (1 + k / 8)
    if operator.needs_server_loss:
        extras["server_loss"] = compute_sample_loss
    if "against" in operator.accepts:
        extras["against"] = "mean"
    if isinstance(operator, Attack):
        offers = {"round": 0, "against_state": {}, "own": rows[:1].expand(operator.f, *rows.shape[1:]) * 2}
        required = _list_required_extras(list_stages(operator))
        extras |= {name: value for name, value in offers.items() if name in required}
    if _uses_only_own_rows(operator):
        extras["own"] = rows[:1].expand(operator.out_rows(1), *rows.shape[1:]) * 2
        if isinstance(operator, LocalAttack) and operator.wanted_class is not None:
            extras["descent"] = extras["own"].cos()
    return extras | make_per_row_extras(operator, rows)


def make_per_row_extras(operator: Operator, rows: Any) -> dict[str, Any]:
    """Return values for the per-row extras that have no default: equal entries, and empty lists."""
    kinds = get_per_row_extras(operator)
    names = sorted(operator.accepts & ({"losses", "fiedler"} | _list_required_extras(operator.parts)) & kinds.keys())
    return {name: [] if isinstance(kinds[name], RowNumbers) else make_equal_losses(rows) for name in names}


def _list_required_extras(stages: Iterable[Operator]) -> set[str]:
    names = (get_keyword_names(type(stage), method, required_only=True) for stage in stages for method in METHODS)
    return set().union(*names)


def make_equal_losses(rows: Any) -> list[float]:
    """Return equal losses, one for each row, so that the result does not depend on them."""
    return [1.0] * len(rows)


def call_with_sample_extras(operator: Operator, rows: Any, template: Tensor, **options: Any) -> Any:
    """Call the operator with sample extras that fit `template`."""
    return operator(
        rows, **{**make_sample_extras(operator, template), **make_per_row_extras(operator, rows), **options}
    )


def _check_docstring_and_spec(operator: Operator) -> None:
    assert operator.__doc__, f"{operator}: the class needs a docstring; its first sentence is printed in tables"
    parsed = parse(str(operator), registry=installed().including(type(stage) for stage in operator.parts))
    assert parsed == operator, f"the spec {operator} reads back as {parsed}"


def _check_shape_dtype_and_input(operator: Operator) -> None:
    for dtype in DTYPES:
        rows = make_sample_rows(operator, dtype=dtype)
        before = rows.clone()
        value = call_with_sample_extras(operator, rows, rows)
        assert torch.equal(rows, before), f"{operator} modified its input"
        shape = (operator.out_rows(len(rows)), *rows.shape[1:]) if _returns_rows(operator) else tuple(rows.shape[1:])
        assert value.shape == shape, f"{operator} gave shape {tuple(value.shape)} for {tuple(rows.shape)}, not {shape}"
        assert value.dtype == dtype, f"{operator} gave {value.dtype} for {dtype} rows"
        finite = isinstance(operator, Attack) or torch.isfinite(value).all()
        assert finite, f"{operator} gave NaN or Inf for {dtype} rows around 1"
        assert not value.requires_grad, f"{operator} gave a tensor that requires grad"
        assert value.numel() == 0 or value.data_ptr() != rows.data_ptr(), f"{operator} returned its input's memory"


def _check_row_types(operator: Operator) -> None:
    rows = make_sample_rows(operator)
    expected = call_with_sample_extras(operator, rows, rows)

    def flatten_result(value: Any) -> Tensor:
        if isinstance(value, dict):
            return torch.cat([torch.as_tensor(value[k]).flatten() for k in ("a", "b")])
        if isinstance(value, list):
            return torch.stack([flatten_result(row) for row in value]) if value else torch.empty(0, DIMENSION)
        return torch.as_tensor(value)

    def to_mapping(row: Any) -> dict[str, Any]:
        return {"a": row[:12].reshape(3, 4), "b": row[12:]}

    def convert_extra(value: Any) -> Any:
        if not isinstance(value, Tensor):
            return value
        return to_mapping(value) if value.ndim < rows.ndim else [to_mapping(row) for row in value]

    extras = make_sample_extras(operator, rows)
    kinds: dict[str, tuple[Any, dict[str, Any]]] = {
        "a list of tensors": (list(rows), extras),
        "a numpy array": (rows.numpy(), extras),
        "a list of arrays": (list(rows.numpy()), extras),
        "a list of mappings": ([to_mapping(row) for row in rows], {k: convert_extra(v) for k, v in extras.items()}),
    }
    for kind, (inputs, input_extras) in kinds.items():
        actual = flatten_result(operator(inputs, **input_extras))
        depends_on_arrays = needs_layers(operator) or isinstance(operator, LocalAttack)
        if depends_on_arrays and kind == "a list of mappings":  # it has other arrays, and so another result
            assert actual.numel() == expected.numel(), f"{operator} on {kind} gave shape {tuple(actual.shape)}"
            continue
        _assert_close(actual, expected, f"{operator} on {kind} differs from the same rows as one tensor")


def _check_division_into_arrays(operator: Operator) -> None:
    """Give each array an outlier of its own, which a rule that works by array treats otherwise than a flat one."""
    if needs_layers(operator) or isinstance(operator, Attack | PreAggregator):
        return
    rows = make_sample_rows(operator)
    rows[0, :3] *= 6
    rows[1, 3:] *= -6

    def split(row: Any) -> Any:
        return {"a": row[:3], "b": row[3:]} if isinstance(row, Tensor) else row

    extras = make_sample_extras(operator, rows)
    actual = operator([split(row) for row in rows], **{name: split(value) for name, value in extras.items()})
    advice = "declare needs_layers = True, or a federation passes one flat array"
    message = f"{operator} depends on how an update is divided into arrays: {advice}"
    _assert_close(torch.cat([actual["a"], actual["b"]]), operator(rows, **extras), message)


def _check_declarations(operator: Operator) -> None:
    """Find the declarations that would never arrive."""
    for stage in operator.parts:
        for attribute in "vectors", "memories", "per_row", "row_numbers":
            names = getattr(type(stage), attribute)
            is_parameter = attribute in vars(stage)
            assert is_parameter or not isinstance(names, str), f"{stage}: write {attribute} = ({names!r},), a tuple"
        served = "weights" if isinstance(stage, Mixing) else "produce"
        for method in set(METHODS) - {served}:
            for name in get_keyword_names(type(stage), method) & stage.vector_names:
                raise AssertionError(f"{stage}: the vector {name} never arrives in {method}: remove that argument")
        if stage.needs_server_loss:
            assert "server_loss" in stage.accepts, f"{stage} needs_server_loss: add the keyword argument server_loss"
        if stage.needs_server_update:
            assert "server" in stage.accepts, f'{stage} needs_server_update: also declare vectors = ("server",)'
        if type(stage).explain_exclusion is not Operator.explain_exclusion:
            assert get_sender_state(stage), f"{stage}: explain_exclusion is never called without a sender_state"
        if isinstance(stage, Mixing) and vars(type(stage)).get("stackable"):
            assert not get_declared_state(type(stage)), f"{stage} has a state, so it cannot be stackable"


def _check_sender_state(operator: Operator) -> None:
    """Run rounds with one lasting outlier, so that the state is read again and exclusions are explained."""
    if not get_sender_state(operator) or isinstance(operator.parts[-1], Attack):
        return
    receiver = Receiver(operator, is_silent=True)
    rows = make_sample_rows(operator)
    rows[-1] *= -10
    senders = range(len(rows))
    for round_index in range(STATE_ROUNDS):
        result = operator.explain(rows, **make_sample_extras(operator, rows) | receiver.collect_extras(senders))
        for name in get_sender_state(operator).keys() & result.state.keys():
            is_nan = any(entry is not None and entry.isnan().any() for entry in result.state[name])
            assert not is_nan, f"{operator}: state.{name} holds NaN, although all updates are finite"
        receiver.store_round(result.state, senders, RoundFacts(round_index))
    exclusions = receiver.list_exclusions(senders)
    assert len(exclusions) < len(rows), f"{operator}: explain_exclusion must return None for a client that counts"


def _check_server_rounds(operator: Operator) -> None:
    """Run rounds on state dicts, with and without enough senders. In each round, another sender is missing."""
    if isinstance(operator.parts[-1], Attack):
        return
    if _returns_rows(operator):
        operator = Chain((*operator.parts, parse("mean")))
    if operator.starts_from_own or operator.needs_server_update or make_per_row_extras(operator, ()):
        return  # a server cannot supply these
    if _needs_callers_vector(operator):
        return
    server = RobustServer(operator, server_loss=_compute_model_loss if operator.needs_server_loss else None)
    model = {"weight": torch.zeros(4, 16), "bias": torch.zeros(4), "steps": torch.tensor(0)}
    needed = max(operator.min_senders, 2)
    generator = torch.Generator().manual_seed(7)
    for missing, n in enumerate([needed + 4, needed, needed + 4]):
        models: dict[int | str, Any] = dict.fromkeys(range(n))
        for sender in models.keys() - {missing}:
            changes = {name: 0.3 + torch.randn(model[name].shape, generator=generator) / 20 for name in FLOAT_ARRAYS}
            models[sender] = model | {name: model[name] + change for name, change in changes.items()}
        try:
            model = server.aggregate(models, start=model).value
        except Exception as error:
            raise AssertionError(f"{operator} fails at a server, with {n - 1} of {n} state dicts: {error!r}") from error
        assert all(array.isfinite().all() for array in model.values()), f"{operator} gave NaN or Inf at a server"


def _needs_callers_vector(operator: Operator) -> bool:
    rows = make_sample_rows(operator)
    extras = {name: value for name, value in make_sample_extras(operator, rows).items() if name not in operator.vectors}
    try:
        operator(rows, **extras)
    except Exception:  # a plugin chooses its own error
        return bool(operator.vectors)
    return False


def _compute_model_loss(model: dict[str, Tensor]) -> float:
    return compute_sample_loss({name: model[name] for name in FLOAT_ARRAYS})


def _check_nonfinite_rows(operator: Operator) -> None:
    if _uses_only_own_rows(operator):
        return
    rows = make_sample_rows(operator)
    for index in (0, len(rows) - 1):
        for value in (torch.nan, torch.inf, -torch.inf):
            bad = rows.clone()
            bad[index, 5] = value
            result = operator.explain(bad, **make_sample_extras(operator, rows))
            assert result.rejected == (index,), f"{operator}: row {index} holds {value}, rejected was {result.rejected}"
            if operator.permutation_equivariant:
                others = torch.cat([rows[:index], rows[index + 1 :]])
                expected = call_with_sample_extras(operator.for_rows_left((index,), len(rows)), others, rows)
                _assert_close(result.value, expected, f"{operator} with row {index} of {value} differs from without it")
    try:
        call_with_sample_extras(operator, torch.full_like(rows, torch.nan), rows)
    except RowsError:
        return
    raise AssertionError(f"{operator} gave a result for rows that all hold NaN")


def _check_huge_rows(operator: Operator) -> None:
    rows = make_sample_rows(operator, dtype=torch.float32)
    for index in (0, len(rows) - 1):
        for huge in (1e30, -1e30, 1e18):
            bad = rows.clone()
            bad[index] = huge
            value = call_with_sample_extras(operator, bad, rows)
            finite = torch.isfinite(call_with_sample_extras(operator, rows, rows))
            assert torch.isfinite(value[finite]).all(), f"{operator} is not finite with a row of {huge} at {index}"


def _check_min_senders(operator: Operator) -> None:
    n = operator.min_senders
    rows = make_sample_rows(operator, extra_rows=0)
    call_with_sample_extras(operator, rows, rows)
    if n > 1:
        try:
            call_with_sample_extras(operator, rows[1:], rows)
        except NotEnoughSenders as error:
            assert str(n) in str(error), f"{operator}: the message does not name the bound {n}: {error}"
        else:
            raise AssertionError(f"{operator} accepted {n - 1} rows, its min_senders is {n}")


def _check_degenerate_rows(operator: Operator) -> None:
    rows = make_sample_rows(operator, d=1)
    for case, inputs in (("at d = 1", rows), ("on equal rows", rows[:1].expand_as(rows))):
        is_finite = torch.isfinite(call_with_sample_extras(operator, inputs, inputs)).all()
        assert is_finite or not _has_finite_result(operator), f"{operator} fails {case}"


def _check_invariance_flags(operator: Operator) -> None:
    rows = make_sample_rows(operator)
    value = call_with_sample_extras(operator, rows, rows)
    if operator.permutation_equivariant:
        order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(3))
        actual = operator(rows[order], **make_sample_extras(operator, rows))
        expected = value[order] if isinstance(operator, PreAggregator) and len(value) == len(rows) else value
        _assert_close(
            actual, expected, f"{operator} is flagged permutation_equivariant, but the order of the rows matters"
        )
    if operator.shift_invariant and not operator.vectors:
        shifted = call_with_sample_extras(operator, rows + 3, rows + 3) - 3
        _assert_close(shifted, value, f"{operator} is flagged shift_invariant, but a shift changes it")


def _check_per_row_extras(operator: Operator) -> None:
    """Reverse the rows. Per-row arguments are reversed with them, and others must not depend on the order."""
    kinds = get_declared_extras(operator)
    if unknown := kinds.keys() - operator.accepts:
        raise AssertionError(f"{operator} declares {min(unknown)!r}, and none of its methods accepts this argument")
    if not operator.permutation_equivariant or isinstance(operator, Attack):
        return
    rows = make_sample_rows(operator)
    n, nan_row = len(rows), torch.full_like(rows[:1], torch.nan)
    first, scores = [row == 0 for row in range(n)], [float(row) for row in range(1, n + 1)]
    for name in sorted(
        operator.accepts - operator.vector_names - COMMON_EXTRAS.keys() - get_sender_state(operator).keys()
    ):
        cases: list[tuple[list[Any], list[Any], list[Any]]] = [(value, value, value) for value in (first, scores, [0])]
        if name in kinds:
            cases = [(value, value[::-1], [value[-1], *value]) for value in (first, scores)]
            if isinstance(kinds[name], RowNumbers):
                cases = [([0], [n - 1], [1])]
        for value, reversed_, padded in cases:
            try:
                expected = call_with_sample_extras(operator, rows, rows, **{name: value})
                actual = call_with_sample_extras(operator, rows.flip(0), rows, **{name: reversed_})
                after = (
                    call_with_sample_extras(operator, torch.cat([nan_row, rows]), rows, **{name: padded})
                    if name in kinds
                    else expected
                )
            except Exception:  # the argument holds something else
                continue
            if isinstance(operator, PreAggregator) and len(actual) == n:
                actual = actual.flip(0)
            prefix = f"{operator} accepts {name}={value[:3]}..., and another order of the rows changes the result: "
            if name in kinds:
                attribute = "row_numbers" if isinstance(kinds[name], RowNumbers) else "per_row"
                _assert_close(actual, expected, f"{prefix}the argument does not hold what {attribute} promises")
                _assert_close(after, expected, f"{operator} with {name} and a row of NaN differs from without that row")
            else:
                _assert_close(actual, expected, f"{prefix}declare it in per_row, or in row_numbers if it lists rows")


def _check_thread_safety(operator: Operator) -> None:
    inputs = [make_sample_rows(operator, extra_rows=k) for k in (2, 3, 4, 5)] * 3
    alone = [call_with_sample_extras(operator, rows, rows) for rows in inputs]
    with ThreadPoolExecutor(4) as pool:
        together = list(pool.map(lambda rows: call_with_sample_extras(operator, rows, rows), inputs))
    for a, b in zip(alone, together, strict=True):
        assert torch.equal(a, b) or bool(torch.isnan(a).any()), f"{operator} gives other results in several threads"


def _check_state_round_trip(operator: Operator) -> None:
    rows = make_sample_rows(operator)
    extras = make_sample_extras(operator, rows)
    state = operator.explain(rows, **extras).state
    try:
        operator.explain(rows, **{**extras, **state})
        if get_sender_state(operator):  # the last sender leaves, and a new one comes first
            by_sender = index_state_by_node(state, range(len(rows)), {})
            list_exclusions(operator, by_sender)
            operator.explain(rows, **{**extras, **state_to_extras(by_sender, range(-1, len(rows) - 1))})
    except Exception as error:
        raise AssertionError(
            f"{operator} fails in the second call, with its state ({', '.join(state)}): {error}"
        ) from error


def _check_stacked_weights(operator: Operator) -> None:
    if not isinstance(operator, Mixing) or not vars(type(operator)).get("stackable", False):
        return  # it gets one problem at a time
    rows = make_sample_rows(operator)
    far = torch.cat([rows[:-1], rows[-1:] * 1e12])
    problems = [rows, rows * 1e3, rows.flip(0), rows.round(), rows[:1].expand_as(rows), far, rows.cos()]
    inner = torch.stack(
        [compute_inner_products(Rows.of(problem), [])[0] for problem in problems]
    )  # they need different numbers of steps
    last = torch.arange(len(rows)).eq(len(rows) - 1).expand(len(problems), -1)
    entries = {name: last for name in operator.per_row if name in get_keyword_names(type(operator), "weights")}
    for infinite, extras in ((None, {}), (last, {}), (None, entries)):
        together = operator.weights(Gram(inner, len(rows), infinite=infinite), **extras)
        for k, weights in enumerate(together):
            own_extras = {name: value[k] for name, value in extras.items()}
            far_rows = None if infinite is None else infinite[k]
            alone = operator.weights(Gram(inner[k], len(rows), infinite=far_rows), **own_extras)
            assert weights.shape == alone.shape, f"{operator} is stackable, but its weights have shape {together.shape}"
            gap = float((weights - alone).abs().max())
            assert gap <= 1e-12, (
                f"{operator} is stackable, but problem {k} of a stack has other weights than alone, by {gap:.1e}: "
                "count axes from the end, dim=-1 and [..., i], and use where instead of if"
            )
        assert len(together) == len(problems), f"{operator} is stackable, but its weights have shape {together.shape}"


CHECKS: tuple[Callable[[Operator], None], ...] = (
    _check_docstring_and_spec,
    _check_declarations,
    _check_sender_state,
    _check_shape_dtype_and_input,
    _check_row_types,
    _check_division_into_arrays,
    _check_min_senders,
    _check_degenerate_rows,
    _check_nonfinite_rows,
    _check_huge_rows,
    _check_invariance_flags,
    _check_per_row_extras,
    _check_thread_safety,
    _check_state_round_trip,
    _check_stacked_weights,
    _check_server_rounds,
)


def _returns_rows(operator: Operator) -> bool:
    return isinstance(operator.parts[-1], PreAggregator | Attack)


def _uses_only_own_rows(operator: Operator) -> bool:
    return isinstance(operator, Attack) and operator.knowledge != "omniscient" and operator.f > 0


def _has_finite_result(operator: Operator) -> bool:
    rows = make_sample_rows(operator)
    return bool(torch.isfinite(call_with_sample_extras(operator, rows, rows)).all())


def _assert_close(actual: Any, expected: Any, message: str) -> None:
    a, b = np.asarray(torch.as_tensor(actual).double()), np.asarray(torch.as_tensor(expected).double())
    assert a.shape == b.shape, f"{message}: shape {a.shape} against {b.shape}"
    assert np.allclose(a, b, rtol=1e-7, atol=1e-7, equal_nan=True), f"{message}, by up to {np.nanmax(abs(a - b)):.3g}"
