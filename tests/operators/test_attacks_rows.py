"""What each attack sends, against its definition written out."""

import math
from dataclasses import dataclass
from typing import Any, ClassVar

import pytest
import torch
from torch import Tensor

import byzflow
from byzflow.errors import NotEnoughSenders, SpecError, WeakAttack
from byzflow.gram import Gram
from byzflow.operators import Attack, Mixing
from byzflow_attacks.alie import ALIE


def draw_honest_rows(h: int = 9, d: int = 23, seed: int = 0, offset: float = 0.5) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return offset + torch.randn(h, d, generator=generator, dtype=torch.float64)


def compute_distances(a: Tensor, b: Tensor) -> Tensor:
    return torch.linalg.vector_norm(a[:, None] - b[None], dim=2)


ATTACK_NAMES = [
    entry.operator.name for entry in byzflow.installed().of_kind("attack") if entry.operator.name != "sampled"
]
INNER_ATTACKS = {"mixture": "(first=ipm, second=zero)", "switching": "(first=ipm, second=zero)"}
RANDOM_ATTACKS = ("gaussian", "fang_trimmed_mean", "partial_drop", "bit_flip(p=0.3)")


def run_attack(spec: str, x: Any, f: int, **extras: Any) -> Any:
    operator = byzflow.parse(spec + INNER_ATTACKS.get(spec, ""), f=f)
    if "against" in operator.accepts:
        extras.setdefault("against", "mean")
    if operator.knowledge != "omniscient":
        extras.setdefault("own", x[:f])
    if getattr(operator, "wanted_class", None) is not None:
        extras.setdefault("descent", x[:f])
    if operator.name in ("small_arrays", "covert_push"):
        extras.setdefault("received", x[0])
    if "fiedler" in operator.accepts:
        extras.setdefault("fiedler", torch.linspace(-1, 1, len(x)))
    return operator(x, **extras)


@pytest.mark.sweep(quick=12)
@pytest.mark.parametrize("spec", ATTACK_NAMES)
def test_f_0_sends_nothing(spec: str) -> None:
    assert run_attack(spec, draw_honest_rows(), 0).shape == (0, 23)


@pytest.mark.sweep(quick=2, ci=12)
@pytest.mark.parametrize("spec", ATTACK_NAMES)
def test_fewest_rows_and_one_coordinate(spec: str) -> None:
    h = byzflow.parse(spec + INNER_ATTACKS.get(spec, ""), f=1).min_senders
    for d in (1, 3):
        for seed in range(3):
            assert run_attack(spec, draw_honest_rows(h, d, seed), 1).shape == (1, d)


@pytest.mark.sweep(quick=6)
@pytest.mark.parametrize("spec", ATTACK_NAMES)
def test_attack_vectors_do_not_share_memory_with_the_input(spec: str) -> None:
    rows = list(draw_honest_rows())
    before = [row.clone() for row in rows]
    malicious = run_attack(spec, rows, 2)
    for row in malicious:
        row.fill_(7)
    assert all(torch.equal(a, b) for a, b in zip(rows, before, strict=True))
    assert len(malicious) == 2
    assert malicious[0].data_ptr() != malicious[1].data_ptr()


@dataclass(frozen=True)
class PerAttackerScaling(Attack, Mixing):
    """Attacker k sends k + 1 times honest row k."""

    name: ClassVar[str] = "per_attacker_scaling"

    def weights(self, gram: Gram) -> Tensor:
        return torch.diag(torch.arange(1.0, gram.n + 1, dtype=torch.float64))[: self.f]


def test_attackers_may_send_different_rows() -> None:
    x = draw_honest_rows()
    for f in (0, 1, 3):
        malicious = PerAttackerScaling(f=f)(x)
        assert torch.allclose(malicious, x[:f] * torch.arange(1, f + 1)[:, None])
    assert PerAttackerScaling(f=3).explain(x).weights.shape == (3, 9)  # type: ignore[union-attr]


@pytest.mark.parametrize(
    ("h", "f", "quantile", "paper"), [(26, 24, 1.43, 1.75), (38, 12, 0.336, 0.583), (16, 4, 0.157, 0.385)]
)
def test_z_of_alie(h: int, f: int, quantile: float, paper: float) -> None:
    assert ALIE(f=f).compute_z(h) == pytest.approx(quantile, abs=6e-3 if quantile > 1 else 6e-4)
    assert ALIE(f=f, z="paper-v1").compute_z(h) == pytest.approx(paper, abs=6e-3 if paper > 1 else 6e-4)
    x = draw_honest_rows(h, 4)
    assert torch.allclose(byzflow.attack("alie", x, f=f)[0], x.mean(0) - ALIE(f=f).compute_z(h) * x.std(0))


def test_alie_warns_where_it_does_not_attack() -> None:
    assert ALIE(f=1).compute_z(9) == pytest.approx(-0.14, abs=6e-3)
    with pytest.warns(WeakAttack, match=r"alie\(f=1\).*z = -0.14.* 9 honest.*alie\(z=1.5\)"):
        byzflow.attack("alie", draw_honest_rows(9), f=1)


@pytest.mark.filterwarnings("error::byzflow.errors.WeakAttack")
@pytest.mark.parametrize(("spec", "f"), [("alie(z=1.5)", 1), ("alie", 0), ("alie", 4), ("alie(z=-1)", 1)])
def test_alie_is_silent_otherwise(spec: str, f: int) -> None:
    byzflow.attack(spec, draw_honest_rows(9), f=f)


def test_constants() -> None:
    x = draw_honest_rows().float()
    assert torch.equal(byzflow.attack("zero", x, f=2), torch.zeros(2, 23))
    assert torch.equal(byzflow.attack("huge", x, f=2), torch.full((2, 23), 1e30))
    assert torch.equal(byzflow.attack("huge(value=-5)", x, f=1), torch.full((1, 23), -5.0))


def test_reverse_and_zero_sum() -> None:
    x = draw_honest_rows()
    assert torch.allclose(byzflow.attack("reverse", x, f=2), -100 * x.mean(0).expand(2, -1))
    for f in (1, 4):
        malicious = byzflow.attack("scaled_sign_flip", x, f=f)
        assert torch.allclose(torch.cat([x, malicious]).mean(0), torch.zeros(23, dtype=torch.float64), atol=1e-12)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("offset", [0.5, 1e4])
@pytest.mark.parametrize("direction", ["std", "unit", "sign"])
def test_min_max_holds_with_equality(direction: str, offset: float) -> None:
    for seed in range(10):
        x = draw_honest_rows(seed=seed, offset=offset)
        malicious = byzflow.attack(f"min_max(direction={direction})", x, f=2)[:1]
        assert float(compute_distances(malicious, x).max()) == pytest.approx(
            float(compute_distances(x, x).max()), rel=1e-7
        )
        assert_deviates_along(direction, malicious[0], x)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("bound", ["min", "max"])
@pytest.mark.parametrize("direction", ["std", "unit", "sign"])
def test_min_sum_holds_with_equality(direction: str, bound: str) -> None:
    for seed in range(10):
        x = draw_honest_rows(seed=seed)
        malicious = byzflow.attack(f"min_sum(direction={direction}, bound={bound})", x, f=2)[:1]
        sums = compute_distances(x, x).square().sum(1)
        expected = sums.min() if bound == "min" else sums.max()
        assert float(compute_distances(malicious, x).square().sum()) == pytest.approx(float(expected), rel=1e-9)
        assert_deviates_along(direction, malicious[0], x)


def assert_deviates_along(direction: str, row: Tensor, x: Tensor) -> None:
    mean = x.mean(0)
    expected_direction = {"std": -x.std(0), "unit": -mean, "sign": -mean.sign()}[direction]
    assert float(torch.cosine_similarity(row - mean, expected_direction, dim=0)) > 1 - 1e-7


def test_min_max_of_equal_rows_is_the_mean() -> None:
    x = draw_honest_rows(1).expand(6, -1)
    for spec in ("min_max", "min_sum", "min_max(direction=unit)", "min_sum(direction=sign, bound=max)"):
        assert torch.allclose(byzflow.attack(spec, x, f=2), x[:2])


@pytest.mark.parametrize("spec", RANDOM_ATTACKS)
def test_random_rows_change_with_round_attacker_and_seed_and_repeat(spec: str) -> None:
    x = draw_honest_rows()
    operator = byzflow.parse(spec, f=2)
    bits = torch.int64  # of the float64 rows: flipped bits may make NaN, which differs from itself
    result = operator.explain(x)
    first = result.value.view(bits)
    assert torch.equal(first, operator(x, round=0).view(bits))
    assert result.state == {"round": 1}
    assert not torch.equal(first, operator(x, **result.state).view(bits))
    assert not torch.equal(first[0], first[1])
    other = byzflow.parse(spec.replace(")", ", seed=1)") if "(" in spec else f"{spec}(seed=1)", f=2)
    assert not torch.equal(first, other(x).view(bits))


def test_gaussian() -> None:
    x = draw_honest_rows(4, 20_000).float()
    malicious = byzflow.attack("gaussian(mean=2, sigma=0.5)", x, f=2)
    assert malicious.mean() == pytest.approx(2, abs=0.02)
    assert malicious.std() == pytest.approx(0.5, abs=0.02)
    added = byzflow.attack("gaussian(sigma=0.5, mode=add)", x, f=2)
    assert torch.allclose(added - (malicious - 2), x.mean(0).expand(2, -1), atol=1e-5)


@pytest.mark.parametrize("offset", [-3.0, 0.0, 3.0])
def test_fang_trimmed_mean_is_just_beyond_the_honest_values(offset: float) -> None:
    x, b = draw_honest_rows(7, 400, offset=offset), 1.7
    malicious = byzflow.attack(f"fang_trimmed_mean(b={b})", x, f=3)
    low, high, up = x.amin(0), x.amax(0), x.mean(0) > 0
    below, above = torch.where(low > 0, low / b, b * low), torch.where(high > 0, b * high, high / b)
    assert (
        torch.where(up, (malicious >= below) & (malicious <= low), (malicious >= high) & (malicious <= above))
    ).all()
    share = torch.where(up, (low - malicious) / (low - below), (malicious - high) / (above - high))
    assert share.mean() == pytest.approx(0.5, abs=0.05)


def test_anti_cge_is_kept_by_cge() -> None:
    for seed in range(5):
        x, f = draw_honest_rows(8, seed=seed), 3
        result = byzflow.parse("cge", f=f).explain(torch.cat([x, byzflow.attack("anti_cge", x, f=f)]))
        assert result.weights is not None
        assert (result.weights[8:] > 0).all()
        order = torch.linalg.vector_norm(x, dim=1).argsort()
        malicious = byzflow.attack("anti_cge", x, f=f)[0]
        assert torch.cosine_similarity(malicious, -x[order[:5]].sum(0), dim=0) > 1 - 1e-9
        assert malicious.norm() == pytest.approx(0.99 * float(x[order[5]].norm()))
    with pytest.raises(NotEnoughSenders, match="at least 4"):
        byzflow.attack("anti_cge", draw_honest_rows(3), f=3)


def test_rop_is_orthogonal_and_placed_at_the_center() -> None:
    x, center = draw_honest_rows(26), draw_honest_rows(1, seed=5)[0]
    malicious = byzflow.attack("rop(pi=0.25)", x, f=24, center=center)[0]
    mean = x.mean(0)
    p = malicious - (0.25 * center + 0.75 * mean)
    reference = 0.9 * center + 0.1 * mean
    assert p.norm() == pytest.approx(ALIE(f=24).compute_z(26))
    assert torch.cosine_similarity(p, reference, dim=0) == pytest.approx(0, abs=1e-9)
    assert p.sum() < 0  # 270 degrees: away from the all-ones vector
    turned = byzflow.attack("rop(z=2, angle=60)", x, f=2, center=center)[0] - center
    assert torch.cosine_similarity(turned, reference, dim=0) == pytest.approx(0.5)
    assert turned.norm() == pytest.approx(2)
    first = byzflow.attack("rop(z=2)", x, f=2)[0]  # no centre yet
    assert torch.cosine_similarity(first, mean, dim=0) == pytest.approx(0, abs=1e-9)


@pytest.mark.parametrize("d", [1, 7, 4000])
def test_partial_drop_changes_the_row(d: int) -> None:
    x = draw_honest_rows(5, d)
    malicious = byzflow.attack("partial_drop", x, f=3)
    kept = torch.isclose(malicious, x.mean(0))
    assert ((malicious == 0) | kept).all()
    assert (malicious[:, x.mean(0).abs().argmax()] == 0).all()
    if d == 4000:
        assert kept.double().mean() == pytest.approx(0.7, abs=0.02)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
def test_bit_flip_flips_one_exponent_bit(dtype: torch.dtype) -> None:
    integer_dtype = {2: torch.int16, 4: torch.int32, 8: torch.int64}[dtype.itemsize]
    x = draw_honest_rows(1, 5000).to(dtype)
    malicious = byzflow.attack("bit_flip(p=0.2)", x, f=1)
    changed = (malicious.view(integer_dtype) ^ x.view(integer_dtype)).flatten()
    bits = changed[changed != 0].tolist()
    assert len(bits) / 5000 == pytest.approx(0.2, abs=0.03)
    mantissa = -round(math.log2(torch.finfo(dtype).eps))
    top = torch.finfo(dtype).bits - 2
    places = {int(math.log2(bit)) for bit in bits}
    assert places == set(range(mantissa, top + 1))


def test_mimic_adaptive_follows_its_definition() -> None:
    operator = byzflow.parse("mimic_adaptive(warmup=4)", f=2)
    generator = torch.Generator().manual_seed(3)
    axis = torch.randn(12, generator=generator, dtype=torch.float64)
    state: dict[str, Any] = {}
    z = m = last = None
    for t in range(7):
        x = draw_honest_rows(6, 12, seed=t) * 0.2 + torch.arange(6)[:, None] * axis  # row 0 or row 5 is the farthest
        result = operator.explain(x, **state)
        if t < 4:
            m = x.mean(0) if m is None else t / (t + 1) * m + x.mean(0) / (t + 1)
            start = state["direction"] if z is not None else axis  # the first direction is random
            pull = ((x - m) @ start)[:, None] * (x - m)
            step = pull.sum(0) / pull.sum(0).norm()
            z = step if z is None else t / (t + 1) * z + step / (t + 1)
            z = z / z.norm()
            if t == 0:  # random: along the axis, of either sign
                assert torch.cosine_similarity(result.state["direction"], z, dim=0).abs() > 0.99
                z = result.state["direction"]
            else:
                assert torch.allclose(result.state["direction"], z)
            assert torch.allclose(result.state["average"], m)
            last = int((x @ z).argmax())
        assert result.state["chosen"] == last
        assert result.state["round"] == t + 1
        assert ("direction" in result.state) == (t < 4), "it learns in the warm-up and not after it"
        assert torch.equal(result.value, x[last].expand(2, -1))
        state = {**state, **result.state}
    assert last in (0, 5)


def test_model_replacement_makes_the_mean_the_poisoned_row() -> None:
    x = draw_honest_rows(8) * 1e-3  # near convergence honest updates are small
    own = draw_honest_rows(2, seed=9)
    malicious = byzflow.attack("model_replacement", x, f=2, own=own)
    mean = torch.cat([x, malicious]).mean(0)
    assert torch.allclose(mean, own.mean(0) + x.sum(0) / 10)
    received = draw_honest_rows(1, seed=8)[0]
    models = byzflow.attack("model_replacement(eta=0.5)", received + x, f=2, own=received + own, received=received)
    step = torch.cat([received + x, models]).mean(0) - received
    assert torch.allclose(0.5 * step, own.mean(0) + 0.5 * x.sum(0) / 10)
    assert torch.allclose(byzflow.attack("model_replacement(scale=1)", x, f=2, own=own), own)


@pytest.mark.parametrize(
    ("name", "parameter", "valid", "invalid"),
    [
        ("partial_drop", "p", 1, 0),
        ("fang_median", "b", 1.1, 1),
        ("opt_alie", "limit", 0.1, 0),
        ("min_sum", "bound", "max", "mean"),
        ("rop", "pi", 1, 2),
    ],
)
def test_parameters_are_checked(name: str, parameter: str, valid: object, invalid: object) -> None:
    assert getattr(byzflow.parse(f"{name}({parameter}={valid})", f=1), parameter) == valid
    with pytest.raises(SpecError, match=f": {parameter} must .* got '?{invalid}"):
        byzflow.parse(f"{name}({parameter}={invalid})", f=1)
