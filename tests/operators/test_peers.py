"""byzflow beside other libraries: equal where the definitions are, and right where the others are not.

The others are run as they are, at the versions of peers.txt; a test that names a defect fails when a new version has
mended it.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from importlib import import_module
from itertools import combinations
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

import byzflow
from byzflow.errors import ByzflowError
from tests.operators.peers import missing, peer

pytestmark = pytest.mark.slow

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # what Flower's own dependencies deprecate
    classic = import_module("flwr.server.strategy.aggregate")
    newer = import_module("flwr.serverapp.strategy.multikrum")
    app = import_module("flwr.app")
trim_mean = import_module("flwr.serverapp.strategy.fedtrimmedavg").trim_mean
closest = import_module("flwr.serverapp.strategy.bulyan").aggregate_n_closest_weights

beside = pytest.mark.skipif(bool(missing()), reason=missing())
Rule = Callable[[Tensor], Tensor]

SIZES = [(5, 1, 10), (7, 2, 3), (8, 3, 100), (9, 3, 50), (10, 0, 5), (11, 2, 20), (12, 4, 7), (15, 3, 30)]
ODD = [size for size in SIZES if size[0] % 2]


def rows(n: int, d: int, seed: int) -> Tensor:
    """(n, d) float32 of different length about a centre that is not 0."""
    generator = torch.Generator().manual_seed(seed)
    noise, center = torch.randn(n, d, generator=generator), torch.randn(d, generator=generator)
    return center + noise * (0.5 + torch.rand(n, 1, generator=generator))


def normal(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def spoilt(value: float, where: int = 0) -> Tensor:
    bad = normal(7, 5)
    bad[where] = value
    return bad


def byzfl(name: str, *args: Any, **options: Any) -> Any:
    """An aggregator or pre-aggregator of ByzFL."""
    return getattr(peer("byzfl.aggregators"), name)(*args, **options)


HOMES = {
    "CoordinateWiseMedian": "aggregators.coordinate_wise.median",
    "CoordinateWiseTrimmedMean": "aggregators.coordinate_wise.trimmed_mean",
    "MeanOfMedians": "aggregators.coordinate_wise.mean_of_medians",
    "Krum": "aggregators.geometric_wise.krum",
    "MultiKrum": "aggregators.geometric_wise.krum",
    "GeometricMedian": "aggregators.geometric_wise.geometric_median",
    "MinimumDiameterAveraging": "aggregators.geometric_wise.minimum_diameter_average",
    "MoNNA": "aggregators.geometric_wise.monna",
    "SMEA": "aggregators.geometric_wise.smea",
    "CAF": "aggregators.norm_wise.caf",
    "CenteredClipping": "aggregators.norm_wise.center_clipping",
    "ComparativeGradientElimination": "aggregators.norm_wise.comparative_gradient_elimination",
}


def byzpy(name: str, **options: Any) -> Rule:
    """An aggregator or pre-aggregator of ByzPy, as a function of the rows."""
    made = getattr(peer(f"byzpy.{HOMES.get(name, 'pre_aggregators')}"), name)(**options)
    if name in HOMES:
        return lambda x: made.aggregate(list(x))
    return lambda x: torch.stack(made.pre_aggregate(list(x)))


# -- where the definitions coincide

BYZFL: dict[str, Callable[[int], Rule]] = {
    "mean": lambda f: byzfl("Average"),
    "median": lambda f: byzfl("Median"),
    "trimmed_mean": lambda f: byzfl("TrMean", f),
    "meamed": lambda f: byzfl("Meamed", f),
    "krum": lambda f: byzfl("Krum", f),
    "multi_krum": lambda f: byzfl("MultiKrum", f),
    "mda": lambda f: byzfl("MDA", f),
    "monna(reference_index=2)": lambda f: byzfl("MoNNA", f, 2),
    "centered_clipping": lambda f: byzfl("CenteredClipping"),
    "centered_clipping(tau=2, iterations=3)": lambda f: byzfl("CenteredClipping", L=3, tau=2.0),
    "geometric_median": lambda f: byzfl("GeometricMedian", nu=1e-7, T=2000),  # its defaults stop far from the median
    "nnm": lambda f: byzfl("NNM", f),
    "clipping": lambda f: byzfl("Clipping"),
    "arc": lambda f: byzfl("ARC", f),
}

BYZPY: dict[str, Callable[[int], Rule]] = {
    "trimmed_mean": lambda f: byzpy("CoordinateWiseTrimmedMean", f=f),
    "krum": lambda f: byzpy("Krum", f=f),
    "multi_krum(m=3)": lambda f: byzpy("MultiKrum", f=f, q=3),
    "mda": lambda f: byzpy("MinimumDiameterAveraging", f=f),
    "monna(reference_index=2)": lambda f: byzpy("MoNNA", f=f, reference_index=2),
    "smea": lambda f: byzpy("SMEA", f=f),
    "cge": lambda f: byzpy("ComparativeGradientElimination", f=f),
    "centered_clipping(tau=2)": lambda f: byzpy("CenteredClipping", c_tau=2.0, init="zero"),
    "geometric_median": lambda f: byzpy("GeometricMedian"),
    "nnm": lambda f: byzpy("NearestNeighborMixing", f=f),
    "clipping": lambda f: byzpy("Clipping"),
    "arc": lambda f: byzpy("ARC", f=f),
}


def agree(preset: str, spec: str, theirs: Callable[[int], Rule], sizes: list[tuple[int, int, int]] = SIZES) -> None:
    for n, f, d in sizes:
        for seed in range(3):
            x = rows(n, d, seed)
            wanted = theirs(f)(x.clone())
            # iterations towards a minimum stop a little apart
            near = 1e-3 if spec == "geometric_median" else 2e-5
            torch.testing.assert_close(byzflow.aggregate(spec, x, f=f, preset=preset), wanted, rtol=1e-5, atol=near)


@beside
@pytest.mark.parametrize("spec", BYZFL)
def test_byzfl_agrees(spec: str) -> None:
    agree("byzfl", spec, BYZFL[spec])


@beside
@pytest.mark.parametrize("spec", BYZPY)
def test_byzpy_agrees(spec: str) -> None:
    agree("byzpy", spec, BYZPY[spec])


@beside
@pytest.mark.parametrize("spec", ["median", "meamed"])
def test_byzpy_agrees_for_an_odd_number_of_rows(spec: str) -> None:
    name, named = ("CoordinateWiseMedian", False) if spec == "median" else ("MeanOfMedians", True)
    agree("byzpy", spec, lambda f: byzpy(name, f=f) if named else byzpy(name), ODD)


@beside
@pytest.mark.parametrize("spec", ["nnm | trimmed_mean", "arc | nnm | krum", "clipping | nnm | meamed"])
def test_byzfl_agrees_in_chains(spec: str) -> None:
    def stages(f: int) -> Rule:
        def run(x: Tensor) -> Tensor:
            for stage in spec.split(" | "):
                x = BYZFL[stage](f)(x)
            return x

        return run

    sizes = [(11, 2, 20), (12, 3, 40)]
    if spec.endswith("krum"):  # rows that were mixed alike tie; the row is the same up to rounding for one f only
        sizes = [(12, 1, 30)]
    agree("byzfl", spec, stages, sizes)


@beside
def test_byzfl_and_byzpy_agree_on_buckets_of_the_same_order() -> None:
    for n, s in ((9, 2), (12, 3), (7, 7), (5, 1)):
        x = rows(n, 8, n)
        torch.manual_seed(n)
        order = torch.randperm(n)
        torch.manual_seed(n)
        wanted = byzfl("Bucketing", s)(x)
        torch.testing.assert_close(byzflow.aggregate(f"bucketing(s={s})", x, permutation=order), wanted)
        wanted = byzpy("Bucketing", bucket_size=s, perm=order.tolist())(x)
        torch.testing.assert_close(byzflow.aggregate(f"bucketing(s={s})", x, permutation=order), wanted)


@beside
def test_byzfl_agrees_over_rounds_of_centered_clipping() -> None:
    theirs, ours = byzfl("CenteredClipping", tau=1.0), byzflow.parse("centered_clipping(tau=1)", preset="byzfl")
    state: dict[str, Any] = {}
    for seed in range(4):
        x = rows(9, 20, seed)
        result = ours.explain(x, **state)
        state = dict(result.state)
        torch.testing.assert_close(result.value, theirs(x))


@beside
@pytest.mark.parametrize(
    ("spec", "name", "args"),
    [
        ("sign_flip", "SignFlipping", ()),
        ("ipm", "InnerProductManipulation", ()),
        ("ipm(tau=0.1)", "InnerProductManipulation", (0.1,)),
        ("alie", "ALittleIsEnough", ()),
        ("mimic(index=2)", "Mimic", (2,)),
        ("inf", "Inf", ()),
    ],
)
def test_byzfl_agrees_on_attacks(spec: str, name: str, args: tuple[Any, ...]) -> None:
    for h, f, d in ((6, 2, 10), (9, 3, 1), (12, 4, 50)):
        honest = rows(h, d, h)
        wanted = getattr(peer("byzfl.attacks"), name)(*args)(honest).float()
        sent = byzflow.attack(spec, honest, f=f, preset="byzfl")
        torch.testing.assert_close(sent, wanted.expand(f, -1), rtol=1e-5, atol=2e-5)


@beside
def test_byzpy_agrees_on_attacks() -> None:
    attacks = peer("byzpy.attacks")
    for h, f, d in ((6, 2, 10), (9, 3, 1), (12, 4, 50), (26, 24, 8)):
        honest = rows(h, d, h)
        given = {"honest_grads": list(honest)}
        theirs = {
            "ipm": attacks.EmpireAttack().apply(**given),
            "alie": attacks.LittleAttack(f=f).apply(**given),
            "mimic": attacks.MimicAttack().apply(**given),
            "inf": attacks.InfAttack().apply(**given),
        }
        for spec, wanted in theirs.items():
            sent = byzflow.attack(spec, honest, f=f, preset="byzpy")
            torch.testing.assert_close(sent, wanted.expand(f, -1), rtol=1e-5, atol=2e-5)
        own = rows(f, d, 100 + h)
        sent = byzflow.attack("sign_flip", honest, f=f, preset="byzpy", own=own)
        for row, each in zip(sent, own, strict=True):
            torch.testing.assert_close(row, attacks.SignFlipAttack().apply(base_grad=each))


@beside
def test_caf_is_the_limit_of_byzpys_power_steps() -> None:
    """Few steps are another rule; with many it is ours, on rows where it ends."""
    for seed in range(5):
        x = rows(9, 6, seed)
        many = byzpy("CAF", f=1, power_iters=3000)(x)
        torch.testing.assert_close(byzflow.aggregate("caf", x, f=1), many, rtol=1e-3, atol=1e-3)


# -- Flower


def results(x: Tensor, examples: list[int] | None = None) -> list[tuple[list[Any], int]]:
    """The rows as Flower's strategies get them: two arrays a client."""
    claims = examples or [1] * len(x)
    return [([row[:2].numpy(), row[2:].numpy().reshape(-1, 1)], claim) for row, claim in zip(x, claims, strict=True)]


def flat(arrays: Any) -> Tensor:
    return torch.from_numpy(np.concatenate([np.asarray(array).ravel() for array in arrays])).float()


FLOWER: dict[str, Callable[[Tensor, int], Any]] = {
    "mean": lambda x, f: classic.aggregate(results(x)),
    "median": lambda x, f: classic.aggregate_median(results(x)),
    "krum": lambda x, f: classic.aggregate_krum(results(x), f, 0),
    "multi_krum": lambda x, f: classic.aggregate_krum(results(x), f, 1),
    "multi_krum(m=3)": lambda x, f: classic.aggregate_krum(results(x), f, 3),
}


@pytest.mark.parametrize("spec", FLOWER)
def test_flower_agrees(spec: str) -> None:
    agree("flower", spec, lambda f: lambda x: flat(FLOWER[spec](x, f)), [s for s in SIZES if s[0] >= s[1] + 4])


def test_flower_agrees_on_the_trimmed_mean_where_beta_n_is_whole() -> None:
    for n in (5, 10, 15, 20):
        x = rows(n, 12, n)
        ours = byzflow.aggregate("trimmed_mean", x, preset="flower")
        torch.testing.assert_close(ours, flat(classic.aggregate_trimmed_avg(results(x), 0.2)))
        torch.testing.assert_close(ours, torch.from_numpy(trim_mean(x.numpy(), 0.2)))


def test_flowers_first_bulyan_is_ours() -> None:
    """With f of 3 or more: below, the last scores count one neighbour, and nearest neighbours tie."""
    for n, f, seed in ((15, 3, 0), (16, 3, 1), (19, 4, 2), (21, 4, 3)):
        x = rows(n, 20, seed)
        wanted = flat(classic.aggregate_bulyan(results(x), f, classic.aggregate_krum, to_keep=0))
        torch.testing.assert_close(byzflow.aggregate("bulyan", x, f=f), wanted)


def contents(x: Tensor) -> list[Any]:
    """The rows as the strategies of Flower's Message API get them."""
    return [app.RecordDict({"arrays": app.ArrayRecord([row.numpy()])}) for row in x]


def selected(x: Tensor, f: int, count: int) -> Tensor:
    found = newer.select_multikrum(contents(x), f, count)
    return torch.stack([torch.from_numpy(each["arrays"].to_numpy_ndarrays()[0]) for each in found])


def test_flowers_second_bulyan_is_the_one_that_picks_at_once() -> None:
    others = 0
    for n, f, seed in ((15, 3, 0), (16, 3, 1), (19, 4, 2), (21, 4, 3)):
        x = rows(n, 20, seed)
        chosen = selected(x, f, n - 2 * f)
        wanted = closest([chosen.median(0).values.numpy() if len(chosen) % 2 else np.median(chosen.numpy(), 0)],
                         [[row.numpy()] for row in chosen], n - 4 * f)[0]  # fmt: skip
        ours = byzflow.aggregate("bulyan", x, f=f, preset="flower")
        torch.testing.assert_close(ours, torch.from_numpy(wanted))
        others += not torch.allclose(byzflow.aggregate("bulyan", x, f=f), ours)
    assert others >= 2


@pytest.mark.parametrize("m", [1, 3])
def test_flowers_newer_krum_agrees(m: int) -> None:
    agree("flower", f"multi_krum(m={m})", lambda f: lambda x: selected(x, f, m).mean(0), [(9, 3, 50), (12, 4, 7)])


# -- where the others are wrong


class EndlessError(Exception):
    """More turns than any definition needs."""


@pytest.fixture
def turns(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Counts the turns of the others' CAF, and ends it after 500."""
    if missing():
        pytest.skip(missing())
    count: list[int] = []

    def counted(function: Any) -> Any:
        def run(*args: Any) -> Any:
            count.append(1)
            if len(count) > 500:
                raise EndlessError
            return function(*args)

        return run

    for module, name in ((peer("byzpy.aggregators.norm_wise.caf"), "_dominant_eigenpair"),
                         (peer("byzfl.utils.torch_tools"), "dot")):  # fmt: skip
        monkeypatch.setattr(module, name, counted(getattr(module, name)))
    return count


@pytest.mark.parametrize(("n", "f"), [(7, 1), (11, 2)])
@pytest.mark.parametrize(("library", "outlier"), [("byzpy", 1e3), ("byzpy", 1e6), ("byzfl", 1e6)])
def test_caf_of_both_does_not_end(library: str, outlier: float, n: int, f: int, turns: list[int]) -> None:
    honest = 1 + 0.1 * normal(n - f, 50)
    x = torch.cat([torch.full((f, 50), outlier), honest])
    with pytest.raises(EndlessError):
        byzfl("CAF", f)(x) if library == "byzfl" else byzpy("CAF", f=f)(x)
    assert float((byzflow.aggregate("caf", x, f=f) - honest.mean(0)).norm()) < 0.5


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("library", ["byzfl", "byzpy"])
def test_caf_of_both_returns_the_outlier(library: str, turns: list[int]) -> None:
    honest = 1 + 0.1 * normal(6, 50)
    x = torch.cat([torch.full((1, 50), 1e18), honest])
    value = byzfl("CAF", 1)(x) if library == "byzfl" else byzpy("CAF", f=1)(x)
    assert float(value.abs().min()) > 1e17
    assert float((byzflow.aggregate("caf", x, f=1) - honest.mean(0)).norm()) < 0.5


@beside
def test_caf_and_smea_of_byzfl_give_nothing_or_chance() -> None:
    x = normal(7, 5)
    assert byzfl("CAF", 0)(x) is None
    assert byzfl("CAF", 2)(torch.cat([x, x[:1] * torch.nan])) is None
    with pytest.raises(TypeError):
        byzfl("SMEA", 2)(x[:1].expand(7, 5))
    for name in ("CAF", "SMEA"):
        torch.manual_seed(0)
        values = [byzfl(name, 2)(x) for _ in range(5)]
        assert max(float((value - values[0]).abs().max()) for value in values) > 0.01
    torch.testing.assert_close(byzflow.aggregate("caf", x, f=0), x.mean(0))
    torch.testing.assert_close(byzflow.aggregate("smea", x[:1].expand(7, 5), f=2), x[0])


@beside
def test_one_power_step_is_not_smea() -> None:
    """ByzFL's choice has a larger top eigenvalue than the least, which ours has; ByzPy's is exact."""
    larger = 0
    for seed in range(10):
        x = rows(9, 20, seed)

        def top(value: Tensor, x: Tensor = x) -> float:
            """The top eigenvalue of the 7 rows of which it is the mean."""
            sets = torch.tensor(list(combinations(range(9), 7)))
            chosen = x[sets[(x[sets].mean(1) - value).norm(dim=1).argmin()]]
            return float(torch.linalg.svdvals(chosen - chosen.mean(0))[0] ** 2)

        torch.manual_seed(seed)
        ours, theirs = top(byzflow.aggregate("smea", x, f=2)), top(byzfl("SMEA", 2)(x))
        assert ours <= theirs * (1 + 1e-5)
        larger += theirs > ours * 1.01
    assert larger >= 5


@beside
@pytest.mark.parametrize("where", [0, -1])
def test_a_nan_row_wins_byzfls_krum(where: int) -> None:
    x = spoilt(torch.nan, where)
    assert byzfl("Krum", 1)(x).isnan().all()
    assert torch.isfinite(byzflow.aggregate("krum", x, f=1, preset="byzfl")).all()


@beside
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("value", [torch.nan, torch.inf])
def test_one_row_that_is_not_finite_spoils_the_others_results(value: float) -> None:
    x = spoilt(value)
    spoiled = {
        "ByzFL's centred clipping": byzfl("CenteredClipping")(x),
        "ByzPy's geometric median": byzpy("GeometricMedian")(x),
        "Flower's mean": flat(classic.aggregate(results(x))),
    }
    if value != value:
        spoiled |= {
            "ByzFL's MeaMed": byzfl("Meamed", 1)(x),
            "ByzFL's geometric median": byzfl("GeometricMedian")(x),
            "ByzPy's median": byzpy("CoordinateWiseMedian")(x),
            "ByzPy's MeaMed": byzpy("MeanOfMedians", f=1)(x),
            "Flower's median": flat(classic.aggregate_median(results(x))),
        }
    assert [name for name, each in spoiled.items() if torch.isfinite(each).all()] == []
    for spec in ("centered_clipping(tau=100)", "geometric_median", "mean", "multi_krum", "meamed", "median"):
        assert torch.isfinite(byzflow.aggregate(spec, x, f=1)).all()


@beside
def test_nnm_of_byzpy_loses_every_row_to_one() -> None:
    x = spoilt(torch.nan)
    assert not torch.isfinite(byzpy("NearestNeighborMixing", f=2)(x)).any()
    assert byzflow.aggregate("nnm", x, f=2).shape == (6, 5)


@beside
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("huge", [1e20, 1e30])
def test_mda_and_smea_of_byzpy_and_a_huge_row(huge: float) -> None:
    honest, outlier = normal(8, 30), torch.full((1, 30), huge)
    first, last = torch.cat([outlier, honest]), torch.cat([honest, outlier])
    theirs = byzpy("MinimumDiameterAveraging", f=1)
    assert float(theirs(first).abs().max()) > 1e18
    torch.testing.assert_close(theirs(last), byzflow.aggregate("mda", first, f=1))
    with pytest.raises(np.linalg.LinAlgError):
        byzpy("SMEA", f=2)(first)
    assert float(byzflow.aggregate("smea", first, f=2).abs().max()) < 3


@beside
def test_centered_clipping_of_byzpy_follows_the_outlier() -> None:
    honest = normal(9, 20)
    for huge in (1e2, 1e4, 1e18):
        x = torch.cat([honest, torch.full((1, 20), huge)])
        assert float((byzpy("CenteredClipping", c_tau=1.0)(x) - honest.mean(0)).norm()) > huge / 4
        ours = byzflow.aggregate("centered_clipping(tau=1)", x, preset="byzpy")
        assert float((ours - honest.mean(0)).norm()) < 2


@beside
def test_the_geometric_median_of_byzfl_is_the_mean_of_small_rows() -> None:
    x = torch.cat([normal(9, 20), 30 + normal(2, 20, seed=1)])
    small = 1e-3 * x
    theirs, ours = byzfl("GeometricMedian")(small), byzflow.aggregate("geometric_median", small)
    assert float((theirs - small.mean(0)).norm()) < 0.1 * float(small.mean(0).norm())
    assert float((ours - small[:9].mean(0)).norm()) < 0.1 * float(small.mean(0).norm())


@beside
@pytest.mark.parametrize(("k", "stalled", "cost"), [(4, 40, 38.6), (50, 500, 496.5)])
def test_the_geometric_median_of_byzpy_stays_on_a_row(k: int, stalled: float, cost: float) -> None:
    x = torch.cat([torch.zeros(1, k), 10 * torch.eye(k)])
    assert float((x - byzpy("GeometricMedian")(x)).norm(dim=1).sum()) == pytest.approx(stalled)
    assert float((x - byzflow.aggregate("geometric_median", x)).norm(dim=1).sum()) < cost


@beside
def test_krum_mda_and_nnm_of_byzpy_prefer_bad_rows_far_from_the_origin() -> None:
    wrong = dict.fromkeys(("krum", "mda", "nnm"), 0)
    for seed in range(20):
        honest = 1000 + 0.01 * normal(7, 1000, seed=seed)
        x = torch.cat([1000 + 0.05 * normal(3, 1000, seed=1000 + seed), honest])
        wrong["krum"] += bool((x[:3] == byzpy("Krum", f=3)(x)).all(1).any())
        center = honest.mean(0)
        wrong["mda"] += float((byzpy("MinimumDiameterAveraging", f=3)(x) - center).abs().max()) > 1e-3
        wrong["nnm"] += float((byzpy("NearestNeighborMixing", f=3)(x)[3:] - center).abs().max()) > 1e-3
        assert not (x[:3] == byzflow.aggregate("krum", x, f=3)).all(1).any()
        for spec in ("mda", "nnm"):
            near = byzflow.aggregate(spec, x, f=3)
            assert float(((near if spec == "mda" else near[3:]) - center).abs().max()) < 1e-3
    assert min(wrong.values()) >= 15


@beside
def test_the_median_of_byzpy_is_the_lower_one() -> None:
    x = normal(4, 1000)
    assert float(byzpy("CoordinateWiseMedian")(x).mean()) < -0.25
    assert abs(float(byzflow.aggregate("median", x).mean())) < 0.05


def test_flower_trims_one_too_few() -> None:
    x = torch.arange(47.0).square().unsqueeze(1)
    beta = 3 / 47
    assert float(trim_mean(x.numpy(), beta)[0]) == pytest.approx(float(x[2:45].mean()))
    assert float(byzflow.aggregate(f"trimmed_mean(beta={beta!r})", x)) == pytest.approx(float(x[3:44].mean()))


def test_a_claim_of_examples_owns_multi_krum_in_flower() -> None:
    x = rows(9, 12, 0)
    inlier = int(byzflow.parse("krum", f=1).explain(x).weights.argmax())
    claims = [10**9 if i == inlier else 1 for i in range(9)]
    theirs = flat(classic.aggregate_krum(results(x, claims), 1, 6))
    torch.testing.assert_close(theirs, x[inlier], rtol=0, atol=1e-5)
    with pytest.raises(ByzflowError):
        byzflow.aggregate("multi_krum", x, f=1, preset="flower", sample_weights=claims)


@beside
def test_clipping_and_arc_of_byzfl_write_to_their_input_and_mimic_of_byzpy_returns_it() -> None:
    x = 10 * normal(7, 5)
    for theirs, ours in ((byzfl("Clipping"), "clipping"), (byzfl("ARC", 2), "arc")):
        given, mine = x.clone(), x.clone()
        theirs(given)
        byzflow.aggregate(ours, mine, f=2)
        assert not torch.equal(given, x)
        assert torch.equal(mine, x)
    honest = list(x)
    assert peer("byzpy.attacks").MimicAttack().apply(honest_grads=honest) is honest[0]
    assert byzflow.attack("mimic", honest, f=1)[0].data_ptr() != honest[0].data_ptr()


@beside
@pytest.mark.parametrize("dtype", [torch.float64, torch.float16, torch.int64])
def test_byzfl_makes_every_dtype_float32(dtype: torch.dtype) -> None:
    x = (10 * normal(7, 5)).to(dtype)
    assert byzfl("TrMean", 1)(x).dtype == torch.float32
    if dtype.is_floating_point:
        assert byzflow.aggregate("trimmed_mean", x, f=1).dtype == dtype
    else:
        with pytest.raises(ByzflowError, match="only floating-point"):
            byzflow.aggregate("trimmed_mean", x, f=1)


@beside
@pytest.mark.parametrize("f", [1.5, True])
def test_byzpy_takes_any_f(f: Any) -> None:
    byzpy("Krum", f=f)
    with pytest.raises(ByzflowError, match="f must be an int"):
        byzflow.parse(f"krum(f={str(f).lower()})")


@beside
def test_optimised_attacks_of_byzfl_advance_the_state_of_the_defence() -> None:
    honest = normal(9, 20)
    defence = byzfl("CenteredClipping", tau=1.0)
    defence(honest)
    before = defence.m.clone()
    peer("byzfl.attacks").Optimal_ALittleIsEnough(agg=defence, pre_agg_list=[], f=3)(honest)
    assert float((defence.m - before).norm()) > 0.1


@beside
@pytest.mark.parametrize(("ours", "theirs"), [("opt_alie", "ALittleIsEnough"), ("opt_ipm", "InnerProductManipulation")])
def test_the_search_of_byzfl_finds_less(ours: str, theirs: str) -> None:
    shares = []
    for seed in range(6):
        honest = 0.5 + normal(9, 10, seed=seed)
        search = getattr(peer("byzfl.attacks"), f"Optimal_{theirs}")
        row = search(agg=byzfl("GeometricMedian", nu=1e-6, T=50), pre_agg_list=[byzfl("NNM", 3)], f=3)(honest)
        sent = byzflow.attack(ours, honest, f=3, against="nnm | geometric_median")

        def damage(bad: Tensor, honest: Tensor = honest) -> float:
            value = byzflow.aggregate("nnm | geometric_median", torch.cat([honest, bad]), f=3)
            return float((value - honest.mean(0)).norm())

        shares.append(damage(row.expand(3, -1)) / damage(sent))
    assert max(shares) < 1.05, "ours is at most a little below the best"
    assert sum(shares) / len(shares) < 0.95
    assert min(shares) < 0.8


@beside
def test_noise_of_byzpy_with_a_seed_is_the_same_in_every_round() -> None:
    honest = list(normal(5, 30))
    theirs = peer("byzpy.attacks").GaussianAttack(seed=4)
    assert torch.equal(theirs.apply(honest_grads=honest), theirs.apply(honest_grads=honest))
    ours = byzflow.parse("gaussian(seed=4)", f=1).explain(honest)
    again = byzflow.parse("gaussian(seed=4)", f=1).explain(honest, **ours.state)
    assert not torch.equal(ours.value[0], again.value[0])


@beside
def test_flipping_labels_in_byzpy_changes_the_mode_and_the_statistics_of_the_model() -> None:
    model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3)).eval()
    statistics = model[1].running_mean.clone()
    attack = peer("byzpy.attacks").LabelFlipAttack(num_classes=3)
    attack.apply(model=model, x=normal(8, 4), y=torch.arange(8) % 3)
    assert model.training
    assert not torch.equal(model[1].running_mean, statistics)
