"""Property tests of every installed operator: its declared invariances and bounds hold on random rows."""

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import MISSING, replace
from functools import cache
from itertools import pairwise
from typing import Any, Literal, get_args, get_origin

import pytest
import torch
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from torch import Tensor

import byzflow
from byzflow.errors import NotEnoughSenders, SpecError
from byzflow.operators import Attack, Operator, PreAggregator
from byzflow.parameters import Parameter, get_union_members, list_parameters
from byzflow.registry.plugins import Entry
from byzflow.registry.spec import build_operator
from byzflow.testing import make_equal_losses, make_sample_extras, shape_rows
from tests.operators.installed_operators import INNER_SPECS, make_operator, parametrize_operators_by_tier

ENTRIES = byzflow.installed().of_kind()
AGGREGATORS = byzflow.installed().of_kind("aggregator")
TRUSTED_ROW = 3  # the row that `make_operator` lets rules trust

# Scaling all rows scales the result, together with these parameters, which are lengths in the unit of the rows.
LENGTH_PARAMETERS = {
    "clipping": ("c",),
    "centered_clipping": ("tau",),
    "huber": ("threshold",),
    "auto_gm": ("lam",),
    "correntropy": ("sigma",),
    "clipped_clustering": ("max_tau",),
    "clipped_gossip": ("tau",),
    "gaussian": ("mean", "sigma"),
    "fang_krum": ("stop",),
    "rop": ("z",),
    "zeno_pp": ("epsilon",),
}
# The result of these does not depend on the scale of the rows at all.
SCALE_FREE = {"normalize", "sign_majority", "inf", "nan", "zero", "huge"}


def parametrize_operators(entries: Iterable[Entry]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("entry", list(entries), ids=lambda e: e.operator.name)


parametrize_aggregators = parametrize_operators(AGGREGATORS)


def limit_examples(examples: int) -> Callable[[Any], Any]:
    """Let Hypothesis try this many examples, the same in every run."""
    return settings(deadline=None, max_examples=examples, derandomize=True, database=None)


fault_counts = st.integers(0, 3)
seeds = st.integers(0, 2**32)
sizes = st.integers(2, 40)


@cache
def make_cached_operator(entry: Entry, f: int) -> Operator:
    operator = make_operator(entry, f)
    return replace(operator, z=0.5) if operator.name == "rop" else operator  # else z is a word


def scale_length_parameters(operator: Operator, scale: float) -> Operator:
    """The operator for rows that are `scale` times as long."""
    changed: dict[str, Any] = {
        name: scale * getattr(operator, name) for name in LENGTH_PARAMETERS.get(operator.name, ())
    }
    for parameter in list_parameters(type(operator)):
        value = getattr(operator, parameter.name)
        if isinstance(value, Operator):
            changed[parameter.name] = scale_length_parameters(value, scale)
    return replace(operator, **changed)


def draw_rows(n: int, d: int, seed: int, dtype: torch.dtype = torch.float64) -> Tensor:
    """(n, d): rows of different length about a centre that is not 0."""
    generator = torch.Generator().manual_seed(seed)
    noise = torch.randn(n, d, generator=generator, dtype=torch.float64)
    lengths = 0.2 + torch.rand(n, 1, generator=generator, dtype=torch.float64)
    return (torch.randn(d, generator=generator, dtype=torch.float64) + noise * lengths).to(dtype)


def reads_honest_rows(operator: Operator) -> bool:
    """Whether the operator reads the honest rows: some attacks know only rows of their own."""
    return getattr(operator, "knowledge", "omniscient") == "omniscient"


def tolerates_declared_faults(operator: Operator, n: int) -> bool:
    """Whether the operator's f is positive and within its breakdown point for n rows."""
    f = operator.declared
    breakdown = operator.bounds(n, f, None).breakdown
    return f > 0 and (breakdown is None or f <= breakdown * n)


def choose_odd_row_count(operator: Operator, spare: int) -> int:
    """An odd number of rows, above the bound by 2 at least: of an even number two middle rows may tie."""
    n = operator.min_senders + 2 + spare
    return n + (n + 1) % 2


def apply_without_mutation(
    operator: Operator, rows: Tensor, extras: dict[str, Any] | None = None, **options: Any
) -> Tensor:
    """The result; neither the rows nor the extras may have been written to, not even for a moment."""
    extras = make_sample_extras(operator, rows) if extras is None else extras
    extras = extras | {name: make_equal_losses(rows) for name in ("losses", "fiedler") if name in extras}
    inputs = [rows, *(value for value in extras.values() if isinstance(value, Tensor))]
    before = [(tensor.clone(), tensor._version) for tensor in inputs]
    value = operator(shape_rows(operator, rows), **extras, **options)
    for tensor, (copy, version) in zip(inputs, before, strict=True):
        assert tensor._version == version, f"{operator} wrote to its input"
        torch.testing.assert_close(tensor, copy, rtol=0, atol=0, equal_nan=True)
    return value.flatten(-2) if operator.needs_matrices else value


def assert_close_at_scale(actual: Tensor, expected: Tensor, scale: float, tolerance: float = 1e-6) -> None:
    torch.testing.assert_close(actual / scale, expected / scale, rtol=1e-9, atol=tolerance, equal_nan=True)


@pytest.mark.sweep(quick=1)
@parametrize_operators_by_tier(e for e in ENTRIES if make_operator(e, 1).permutation_equivariant)
@limit_examples(6)
@given(f=fault_counts, spare=st.integers(0, 4), d=sizes, seed=seeds)
def test_the_order_of_the_rows_does_not_matter(entry: Entry, f: int, spare: int, d: int, seed: int) -> None:
    if entry.operator.name == "bulyan":
        f = 3 * (f // 2)  # with f of 1 or 2 the last scores count one neighbour, and nearest neighbours tie
    operator = make_cached_operator(entry, f)
    n = choose_odd_row_count(operator, spare)
    rows = draw_rows(n, d, seed)
    order = torch.randperm(n, generator=torch.Generator().manual_seed(seed + 1))
    extras = make_sample_extras(operator, rows)
    value, other = apply_without_mutation(operator, rows, extras), apply_without_mutation(operator, rows[order], extras)
    if entry.operator.name == "mda":  # several sets of rows may share the least diameter
        assert measure_selection_diameter(operator, rows) == pytest.approx(
            measure_selection_diameter(operator, rows[order]), rel=1e-12
        )
        return
    if isinstance(operator, PreAggregator) and operator.out_rows(n) == n:
        value = value[order]
    assert_close_at_scale(other, value, 1.0)


def measure_selection_diameter(operator: Operator, rows: Tensor) -> float:
    weights = operator.explain(rows).weights
    assert weights is not None
    return float(torch.pdist(rows[weights > 0]).max()) if int((weights > 0).sum()) > 1 else 0.0


@pytest.mark.sweep(quick=2)
@parametrize_operators_by_tier(e for e in ENTRIES if make_operator(e, 1).shift_invariant)
@limit_examples(6)
@given(f=fault_counts, spare=st.integers(0, 4), d=sizes, seed=seeds, size=st.floats(-3, 5))
def test_a_shift_of_the_rows_shifts_the_result(
    entry: Entry, f: int, spare: int, d: int, seed: int, size: float
) -> None:
    operator = make_cached_operator(entry, f)
    rows = draw_rows(choose_odd_row_count(operator, spare), d, seed)
    shift = 10**size * draw_rows(1, d, seed + 1)[0]
    extras = make_sample_extras(operator, rows)
    shifted_extras = {name: value + shift if isinstance(value, Tensor) else value for name, value in extras.items()}
    assert_close_at_scale(
        apply_without_mutation(operator, rows + shift, shifted_extras) - shift,
        apply_without_mutation(operator, rows, extras),
        1.0,
    )


@pytest.mark.sweep(quick=1)
@parametrize_operators_by_tier(ENTRIES)
@limit_examples(6)
@given(f=fault_counts, spare=st.integers(0, 4), d=sizes, seed=seeds, size=st.floats(-6, 4))
def test_scaled_rows_give_a_scaled_result(entry: Entry, f: int, spare: int, d: int, seed: int, size: float) -> None:
    operator, scale = make_cached_operator(entry, f), 10**size
    rows = draw_rows(choose_odd_row_count(operator, spare), d, seed)
    extras = make_sample_extras(operator, rows)
    value = apply_without_mutation(operator, rows, extras)
    more_extras = {k: scale * v if isinstance(v, Tensor) else v for k, v in extras.items()}
    if operator.needs_server_loss:
        more_extras["server_loss"] = lambda update: extras["server_loss"](update / scale)
    scaled = apply_without_mutation(scale_length_parameters(operator, scale), scale * rows, more_extras)
    assert_close_at_scale(
        scaled, value if operator.name in SCALE_FREE else scale * value, 1 if operator.name in SCALE_FREE else scale
    )


def test_the_table_of_length_parameters_is_needed() -> None:
    """An exception must be one: without its lengths the operator would not scale."""
    rows = draw_rows(9, 20, 0)
    for entry in ENTRIES:
        name = entry.operator.name
        if name in {"normalize", "sign_majority", *LENGTH_PARAMETERS} - {"clipped_clustering", "fang_krum"}:
            operator = make_cached_operator(entry, 1)
            value = 1e3 * apply_without_mutation(operator, 1e-3 * rows, make_sample_extras(operator, 1e-3 * rows))
            assert not torch.allclose(value, apply_without_mutation(operator, rows), equal_nan=False), name


@pytest.mark.sweep(quick=3)
@parametrize_operators(e for e in AGGREGATORS if make_operator(e, 1).shift_invariant)  # others may clip them
@limit_examples(7)
@given(
    f=fault_counts, d=sizes, seed=seeds, size=st.floats(-6, 6), dtype=st.sampled_from([torch.float64, torch.float32])
)
def test_equal_rows_give_that_row(entry: Entry, f: int, d: int, seed: int, size: float, dtype: torch.dtype) -> None:
    operator = make_cached_operator(entry, f)
    row = 10**size * draw_rows(1, d, seed)
    rows = row.expand(operator.min_senders + 2, d).to(dtype)
    scale = float(rows.abs().max())
    assert_close_at_scale(
        apply_without_mutation(operator, rows), rows[0], scale, 1e-12 if dtype == torch.float64 else 1e-6
    )


@pytest.mark.sweep(quick=1)
@parametrize_operators_by_tier(AGGREGATORS)
@limit_examples(8)
@given(f=fault_counts, d=st.integers(1, 20), seed=seeds, kinds=st.integers(1, 3))
def test_the_result_lies_between_the_rows_even_where_many_are_equal(
    entry: Entry, f: int, d: int, seed: int, kinds: int
) -> None:
    operator = make_cached_operator(entry, f)
    different = draw_rows(kinds, d, seed)
    rows = different[
        torch.randint(kinds, (choose_odd_row_count(operator, 0),), generator=torch.Generator().manual_seed(seed))
    ]
    value = apply_without_mutation(operator, rows)
    assert torch.isfinite(value).all()
    if operator.shift_invariant:
        assert (value >= rows.min(0).values - 1e-9).all()
        assert (value <= rows.max(0).values + 1e-9).all()


def draw_rows_and_attacker_indices(n: int, f: int, d: int, seed: int) -> tuple[Tensor, Tensor]:
    """Rows about a centre, and f of them to replace: anywhere, except the one that may be trusted."""
    generator = torch.Generator().manual_seed(seed + 7)
    others = torch.tensor([i for i in range(n) if i != TRUSTED_ROW])
    return draw_rows(n, d, seed), others[torch.randperm(len(others), generator=generator)[:f]]


@pytest.mark.sweep(quick=1)
@parametrize_operators(
    e for e in AGGREGATORS if tolerates_declared_faults(make_operator(e, 1), 40)
)  # the others say that they may
@limit_examples(6)
@given(f=st.integers(1, 3), spare=st.integers(2, 8), d=sizes, seed=seeds, far=st.floats(1, 12))
def test_colluders_who_send_one_row_move_the_result_only_so_far(
    entry: Entry, f: int, spare: int, d: int, seed: int, far: float
) -> None:
    operator = make_cached_operator(entry, f)
    n = max(operator.min_senders + spare, 10 * f if operator.name == "centered_clipping" else 0)
    assume(tolerates_declared_faults(operator, n))
    rows, bad = draw_rows_and_attacker_indices(n, f, d, seed)
    extras = make_sample_extras(operator, rows)
    honest = rows[[i for i in range(n) if i not in bad]]
    rows[bad] = 10**far * draw_rows(1, d, seed + 1)[0]
    radius = float((honest - honest.mean(0)).norm(dim=1).max() + honest.mean(0).norm())
    assert float((apply_without_mutation(operator, rows, extras) - honest.mean(0)).norm()) < 8 * radius


@pytest.mark.sweep(quick=1)
@parametrize_operators_by_tier(AGGREGATORS)
@limit_examples(6)
@given(
    spare=st.integers(2, 6),
    d=sizes,
    seed=seeds,
    huge=st.sampled_from([1e18, 1e20, 1e30, -1e30, 3e38]),
    everywhere=st.booleans(),
    dtype=st.sampled_from([torch.float64, torch.float32, torch.bfloat16]),
)
def test_one_huge_row(
    entry: Entry, spare: int, d: int, seed: int, huge: float, everywhere: bool, dtype: torch.dtype
) -> None:
    operator = make_cached_operator(entry, 1)
    n = max(operator.min_senders + spare, 10 if operator.name == "centered_clipping" else 0)
    clean, bad = draw_rows_and_attacker_indices(n, 1, d, seed)
    extras = make_sample_extras(operator, clean)
    rows = clean.to(dtype)
    rows[bad[0], slice(None) if everywhere else int(seed % d)] = huge
    value = apply_without_mutation(operator, rows, extras).double()
    assert torch.isfinite(value).all()
    if tolerates_declared_faults(operator, n):
        honest = clean[[i for i in range(n) if i != bad[0]]]
        assert float((value - honest.mean(0)).norm()) < 8 * float(honest.norm(dim=1).max())


@pytest.mark.sweep(quick=1)
@parametrize_operators_by_tier(e for e in ENTRIES if reads_honest_rows(make_operator(e, 1)))
@limit_examples(6)
@given(
    f=fault_counts,
    spare=st.integers(0, 4),
    d=sizes,
    seed=seeds,
    count=st.integers(1, 3),
    value=st.sampled_from([torch.nan, torch.inf, -torch.inf]),
    dtype=st.sampled_from([torch.float64, torch.float32, torch.float16]),
)
def test_rows_that_are_not_finite_are_as_if_they_had_not_been_sent(
    entry: Entry, f: int, spare: int, d: int, seed: int, count: int, value: float, dtype: torch.dtype
) -> None:
    operator = make_cached_operator(entry, f)
    n = operator.min_senders + 2 * count + spare
    rows, bad = draw_rows_and_attacker_indices(n, count, d, seed)
    extras = make_sample_extras(operator, rows)
    rows = rows.to(dtype)
    rejected = tuple(sorted(bad.tolist()))
    finite_rows = rows[[i for i in range(n) if i not in rejected]]
    for k, row in enumerate(rejected):  # a whole row, or one coordinate of it
        rows[row, slice(None) if k else seed % d] = value
    result = operator.explain(shape_rows(operator, rows), **extras)
    assert result.rejected == rejected
    assert result.bound_exceeded == (operator.made_for is not None and count > operator.made_for)
    alone = operator.for_rows_left(rejected, n)
    assert alone.declared == operator.declared  # there are rows enough for it
    assert not isinstance(operator, Attack) or alone == operator
    expected = shape_rows(operator, apply_without_mutation(alone, finite_rows, extras))
    torch.testing.assert_close(result.value, expected, rtol=1e-6, atol=1e-6, equal_nan=True)


@pytest.mark.sweep(quick=1)
@parametrize_operators_by_tier(ENTRIES)
@limit_examples(8)
@given(f=st.integers(0, 6), d=st.integers(1, 5), seed=seeds)
def test_an_operator_accepts_min_senders_and_rejects_one_less(entry: Entry, f: int, d: int, seed: int) -> None:
    operator = make_cached_operator(entry, f)
    n = operator.min_senders
    assert apply_without_mutation(operator, draw_rows(n, d, seed)).shape[-1] == d
    if n > 1:
        with pytest.raises(NotEnoughSenders, match=rf"least {n} .*got {n - 1}"):
            apply_without_mutation(operator, draw_rows(n - 1, d, seed))


@pytest.mark.sweep(quick=12)
@parametrize_aggregators
def test_min_senders_grows_with_f(entry: Entry) -> None:
    bounds = [make_cached_operator(entry, f).min_senders for f in range(20)]
    assert bounds == sorted(bounds)
    if make_cached_operator(entry, 1).made_for is not None and entry.operator.name not in ("fltrust", "zeno_pp"):
        assert all(n > 2 * f for f, n in enumerate(bounds)), "half of the rows may be Byzantine"


@pytest.mark.sweep(quick=1)
@parametrize_operators_by_tier(ENTRIES)
@limit_examples(7)
@given(f=fault_counts, spare=st.integers(0, 4), seed=seeds)
def test_one_coordinate(entry: Entry, f: int, spare: int, seed: int) -> None:
    """As the same rows with a coordinate of zeros beside it, for rules that measure; for others column by column."""
    operator = make_cached_operator(entry, f)
    rows = draw_rows(operator.min_senders + spare, 1, seed)
    value = apply_without_mutation(operator, rows)
    assert value.shape[-1] == 1
    if operator.kind == "rows" or operator.name in SCALE_FREE | {"gaussian"}:
        return
    wide = torch.cat([rows, torch.zeros_like(rows)], 1)
    assert_close_at_scale(
        apply_without_mutation(operator, wide, make_sample_extras(operator, wide))[..., :1], value, 1.0
    )


@pytest.mark.medium
@parametrize_operators_by_tier(ENTRIES)
@limit_examples(6)
@given(
    f=fault_counts,
    d=st.sampled_from([5, 1000]),
    seed=seeds,
    size=st.sampled_from([1.0, 300.0]),
    dtype=st.sampled_from([torch.float32, torch.bfloat16, torch.float16]),
)
def test_a_narrow_dtype_costs_only_the_rounding_of_the_result(
    entry: Entry, f: int, d: int, seed: int, size: float, dtype: torch.dtype
) -> None:
    operator = make_cached_operator(entry, f)
    generator = torch.Generator().manual_seed(seed)
    clean = size * (1 + torch.randn(choose_odd_row_count(operator, 0), d, generator=generator, dtype=torch.float64) / 8)
    rows = clean.to(dtype)
    extras = make_sample_extras(operator, rows)
    value = apply_without_mutation(operator, rows, extras)
    assert value.dtype == dtype
    if operator.kind == "rows" and isinstance(operator, Attack):
        return  # noise is drawn in the precision of the rows
    wide = apply_without_mutation(operator, rows.double(), extras)
    biggest = torch.finfo(dtype).max
    expected = wide.to(dtype).double()
    error = (value.double() - expected)[expected.abs() < biggest].abs()
    allowed = 2 * torch.finfo(dtype).eps * (wide.abs().nan_to_num(0, 0, 0).max() if wide.numel() else 0.0)
    assert error.numel() == 0 or float(error.max()) <= float(allowed)


@pytest.mark.sweep(quick=3)
@parametrize_operators_by_tier(ENTRIES)
@limit_examples(10)
@given(data=st.data(), f=fault_counts)
@pytest.mark.filterwarnings("ignore::byzflow.errors.NoPrivacy")
def test_any_valid_parameters_survive_their_spec(entry: Entry, data: st.DataObject, f: int) -> None:
    values = {
        p.name: data.draw(make_valid_value_strategy(p), label=p.name)
        for p in list_parameters(entry.operator)
        if data.draw(make_inclusion_strategy(p))
    }
    try:
        operator = build_operator(entry.operator, values, f)
    except SpecError:
        assume(False)
    reparsed = byzflow.parse(str(operator))
    assert reparsed == operator
    assert str(reparsed) == str(operator)
    assert hash(reparsed) == hash(operator)


def make_inclusion_strategy(parameter: Parameter) -> st.SearchStrategy[bool]:
    required = parameter.default is MISSING and parameter.name != "f"
    return st.just(True) if required else st.booleans()


def make_valid_value_strategy(parameter: Parameter) -> st.SearchStrategy[Any]:
    """Any value that the parameter's annotation and range allow."""
    return st.one_of(
        [make_strategy_for_type(value_type, parameter) for value_type in get_union_members(parameter.type)]
    )


def make_strategy_for_type(value_type: Any, parameter: Parameter) -> st.SearchStrategy[Any]:
    low = max((v for k, v in parameter.bounds.items() if k in ("ge", "gt")), default=-1e30)
    high = min((v for k, v in parameter.bounds.items() if k in ("le", "lt")), default=1e30)
    if get_origin(value_type) is Literal:
        return st.sampled_from(get_args(value_type))
    if value_type is bool:
        return st.booleans()
    if value_type is int:
        return st.integers(int(low) + ("gt" in parameter.bounds), int(min(high, 10_000)) - ("lt" in parameter.bounds))
    if value_type is float:
        strict = {"exclude_min": "gt" in parameter.bounds, "exclude_max": "lt" in parameter.bounds}
        return st.floats(low, high, allow_nan=False, **strict)
    if value_type is str:
        return st.text("abc|(),='-_ ", min_size=1, max_size=8)
    if value_type is type(None):
        return st.none()
    assert isinstance(value_type, type)
    assert issubclass(value_type, Operator), f"no values are known for {value_type}"
    specs = ["median", "nnm(f=2) | trimmed_mean(f=1)", "krum(f=1, neighbors=n-f-1)", "layerwise(rule=medoid)"]
    if isinstance(byzflow.parse(INNER_SPECS[parameter.name], f=1), Attack):
        specs = ["ipm(f=2)", "alie(f=2, z=0.5)", "gaussian(f=2, seed=4)"]
    return st.sampled_from([byzflow.parse(spec) for spec in specs])


@pytest.mark.sweep(quick=1, ci=8)
@parametrize_operators_by_tier(ENTRIES)
@limit_examples(2)
@given(f=fault_counts, seed=seeds)
def test_two_threads_share_one_object(entry: Entry, f: int, seed: int) -> None:
    operator = make_cached_operator(entry, f)
    problems = [draw_rows(operator.min_senders + k % 4, 3 + k, seed + k) for k in range(5)]
    hostile = torch.full_like(problems[0], torch.nan)
    alone = [apply_without_mutation(operator, rows) for rows in problems]

    def apply_after_failed_call(rows: Tensor) -> Tensor:
        if reads_honest_rows(operator):
            with pytest.raises(byzflow.ByzflowError):
                operator(hostile, **make_sample_extras(operator, problems[0]))
        return apply_without_mutation(operator, rows)

    with ThreadPoolExecutor(2) as pool:
        for actual, expected in zip(pool.map(apply_after_failed_call, problems), alone, strict=True):
            torch.testing.assert_close(actual, expected, rtol=0, atol=0, equal_nan=True)


CHAINS = ["nnm | median", "arc | nnm | mva", "bucketing | geometric_median", "clipping(c=1) | nnm | trimmed_mean"]


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("spec", CHAINS)
@limit_examples(8)
@given(f=fault_counts, spare=st.integers(0, 4), d=sizes, seed=seeds)
def test_a_chain_is_its_stages_one_after_the_other(spec: str, f: int, spare: int, d: int, seed: int) -> None:
    chain = byzflow.parse(spec, f=f)
    rows = draw_rows(chain.min_senders + spare, d, seed)
    one_by_one = rows
    for part in spec.split("|"):
        one_by_one = byzflow.aggregate(part, one_by_one, f=f)
    assert_close_at_scale(apply_without_mutation(chain, rows), one_by_one, 1.0)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("spec", ["median", "trimmed_mean", "meamed", "phocas", "winsorized_mean"])
@limit_examples(8)
@given(f=fault_counts, spare=st.integers(0, 4), seed=seeds, cuts=st.lists(st.integers(0, 60), max_size=4))
def test_a_column_rule_is_the_same_on_any_cut_of_the_columns(
    spec: str, f: int, spare: int, seed: int, cuts: list[int]
) -> None:
    operator = byzflow.parse(spec, f=f)
    rows = draw_rows(operator.min_senders + spare, 60, seed)
    edges = sorted({0, 60, *cuts})
    parts = [apply_without_mutation(operator, rows[:, a:b]) for a, b in pairwise(edges)]
    torch.testing.assert_close(torch.cat(parts), apply_without_mutation(operator, rows), rtol=1e-14, atol=1e-15)
