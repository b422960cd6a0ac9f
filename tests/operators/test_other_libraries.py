"""byzflow beside other libraries: equal where the definitions are, and right where the others are not.

The others are run as they are, at the versions of peers.txt; a test that names a defect fails when a new version has
mended it.
"""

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
from tests.operators.peers import describe_missing_libraries, import_other_library

pytestmark = pytest.mark.slow

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # what Flower's own dependencies deprecate
    flower_legacy = import_module("flwr.server.strategy.aggregate")
    flower_multikrum = import_module("flwr.serverapp.strategy.multikrum")
    app = import_module("flwr.app")
trim_mean = import_module("flwr.serverapp.strategy.fedtrimmedavg").trim_mean
aggregate_n_closest_weights = import_module("flwr.serverapp.strategy.bulyan").aggregate_n_closest_weights

needs_peers = pytest.mark.skipif(bool(describe_missing_libraries()), reason=describe_missing_libraries())
Rule = Callable[[Tensor], Tensor]

SIZES = [(5, 1, 10), (7, 2, 3), (8, 3, 100), (9, 3, 50), (10, 0, 5), (11, 2, 20), (12, 4, 7), (15, 3, 30)]
ODD_SIZES = [size for size in SIZES if size[0] % 2]


def draw_rows(n: int, d: int, seed: int) -> Tensor:
    """(n, d) float32 of different length about a centre that is not 0."""
    generator = torch.Generator().manual_seed(seed)
    noise, center = torch.randn(n, d, generator=generator), torch.randn(d, generator=generator)
    return center + noise * (0.5 + torch.rand(n, 1, generator=generator))


def draw_normal(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def make_corrupt_updates(value: float, where: int = 0) -> Tensor:
    bad = draw_normal(7, 5)
    bad[where] = value
    return bad


def make_byzfl_rule(name: str, *args: Any, **options: Any) -> Any:
    """An aggregator or pre-aggregator of ByzFL."""
    return getattr(import_other_library("byzfl.aggregators"), name)(*args, **options)


BYZPY_MODULES = {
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


def make_byzpy_rule(name: str, **options: Any) -> Rule:
    """An aggregator or pre-aggregator of ByzPy, as a function of the rows."""
    rule = getattr(import_other_library(f"byzpy.{BYZPY_MODULES.get(name, 'pre_aggregators')}"), name)(**options)
    if name in BYZPY_MODULES:
        return lambda x: rule.aggregate(list(x))
    return lambda x: torch.stack(rule.pre_aggregate(list(x)))


# -- where the definitions coincide

BYZFL: dict[str, Callable[[int], Rule]] = {
    "mean": lambda f: make_byzfl_rule("Average"),
    "median": lambda f: make_byzfl_rule("Median"),
    "trimmed_mean": lambda f: make_byzfl_rule("TrMean", f),
    "meamed": lambda f: make_byzfl_rule("Meamed", f),
    "krum": lambda f: make_byzfl_rule("Krum", f),
    "multi_krum": lambda f: make_byzfl_rule("MultiKrum", f),
    "mda": lambda f: make_byzfl_rule("MDA", f),
    "monna(reference_index=2)": lambda f: make_byzfl_rule("MoNNA", f, 2),
    "centered_clipping": lambda f: make_byzfl_rule("CenteredClipping"),
    "centered_clipping(tau=2, iterations=3)": lambda f: make_byzfl_rule("CenteredClipping", L=3, tau=2.0),
    "geometric_median": lambda f: make_byzfl_rule(
        "GeometricMedian", nu=1e-7, T=2000
    ),  # its defaults stop far from the median
    "nnm": lambda f: make_byzfl_rule("NNM", f),
    "clipping": lambda f: make_byzfl_rule("Clipping"),
    "arc": lambda f: make_byzfl_rule("ARC", f),
}

BYZPY: dict[str, Callable[[int], Rule]] = {
    "trimmed_mean": lambda f: make_byzpy_rule("CoordinateWiseTrimmedMean", f=f),
    "krum": lambda f: make_byzpy_rule("Krum", f=f),
    "multi_krum(m=3)": lambda f: make_byzpy_rule("MultiKrum", f=f, q=3),
    "mda": lambda f: make_byzpy_rule("MinimumDiameterAveraging", f=f),
    "monna(reference_index=2)": lambda f: make_byzpy_rule("MoNNA", f=f, reference_index=2),
    "smea": lambda f: make_byzpy_rule("SMEA", f=f),
    "cge": lambda f: make_byzpy_rule("ComparativeGradientElimination", f=f),
    "centered_clipping(tau=2)": lambda f: make_byzpy_rule("CenteredClipping", c_tau=2.0, init="zero"),
    "geometric_median": lambda f: make_byzpy_rule("GeometricMedian"),
    "nnm": lambda f: make_byzpy_rule("NearestNeighborMixing", f=f),
    "clipping": lambda f: make_byzpy_rule("Clipping"),
    "arc": lambda f: make_byzpy_rule("ARC", f=f),
}


def assert_matches_other_library(
    preset: str, spec: str, make_peer_rule: Callable[[int], Rule], sizes: list[tuple[int, int, int]] = SIZES
) -> None:
    for n, f, d in sizes:
        for seed in range(3):
            x = draw_rows(n, d, seed)
            expected = make_peer_rule(f)(x.clone())
            # iterations towards a minimum stop a little apart
            tolerance = 1e-3 if spec == "geometric_median" else 2e-5
            torch.testing.assert_close(
                byzflow.aggregate(spec, x, f=f, preset=preset), expected, rtol=1e-5, atol=tolerance
            )


@needs_peers
@pytest.mark.parametrize("spec", BYZFL)
def test_byzfl_agrees(spec: str) -> None:
    assert_matches_other_library("byzfl", spec, BYZFL[spec])


@needs_peers
@pytest.mark.parametrize("spec", BYZPY)
def test_byzpy_agrees(spec: str) -> None:
    assert_matches_other_library("byzpy", spec, BYZPY[spec])


@needs_peers
@pytest.mark.parametrize("spec", ["median", "meamed"])
def test_byzpy_agrees_for_an_odd_number_of_rows(spec: str) -> None:
    name, named = ("CoordinateWiseMedian", False) if spec == "median" else ("MeanOfMedians", True)
    assert_matches_other_library(
        "byzpy", spec, lambda f: make_byzpy_rule(name, f=f) if named else make_byzpy_rule(name), ODD_SIZES
    )


@needs_peers
@pytest.mark.parametrize("spec", ["nnm | trimmed_mean", "arc | nnm | krum", "clipping | nnm | meamed"])
def test_byzfl_agrees_in_chains(spec: str) -> None:
    def make_byzfl_chain(f: int) -> Rule:
        def apply_stages(x: Tensor) -> Tensor:
            for stage in spec.split(" | "):
                x = BYZFL[stage](f)(x)
            return x

        return apply_stages

    sizes = [(11, 2, 20), (12, 3, 40)]
    if spec.endswith("krum"):  # rows that were mixed alike tie; the row is the same up to rounding for one f only
        sizes = [(12, 1, 30)]
    assert_matches_other_library("byzfl", spec, make_byzfl_chain, sizes)


@needs_peers
def test_byzfl_and_byzpy_agree_on_buckets_of_the_same_order() -> None:
    for n, s in ((9, 2), (12, 3), (7, 7), (5, 1)):
        x = draw_rows(n, 8, n)
        torch.manual_seed(n)
        order = torch.randperm(n)
        torch.manual_seed(n)
        expected = make_byzfl_rule("Bucketing", s)(x)
        torch.testing.assert_close(byzflow.aggregate(f"bucketing(s={s})", x, permutation=order), expected)
        expected = make_byzpy_rule("Bucketing", bucket_size=s, perm=order.tolist())(x)
        torch.testing.assert_close(byzflow.aggregate(f"bucketing(s={s})", x, permutation=order), expected)


@needs_peers
def test_byzfl_agrees_over_rounds_of_centered_clipping() -> None:
    theirs, ours = (
        make_byzfl_rule("CenteredClipping", tau=1.0),
        byzflow.parse("centered_clipping(tau=1)", preset="byzfl"),
    )
    state: dict[str, Any] = {}
    for seed in range(4):
        x = draw_rows(9, 20, seed)
        result = ours.explain(x, **state)
        state = dict(result.state)
        torch.testing.assert_close(result.value, theirs(x))


@needs_peers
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
        honest = draw_rows(h, d, h)
        expected = getattr(import_other_library("byzfl.attacks"), name)(*args)(honest).float()
        malicious = byzflow.attack(spec, honest, f=f, preset="byzfl")
        torch.testing.assert_close(malicious, expected.expand(f, -1), rtol=1e-5, atol=2e-5)


@needs_peers
def test_byzpy_agrees_on_attacks() -> None:
    attacks = import_other_library("byzpy.attacks")
    for h, f, d in ((6, 2, 10), (9, 3, 1), (12, 4, 50), (26, 24, 8)):
        honest = draw_rows(h, d, h)
        peer_input = {"honest_grads": list(honest)}
        theirs = {
            "ipm": attacks.EmpireAttack().apply(**peer_input),
            "alie": attacks.LittleAttack(f=f).apply(**peer_input),
            "mimic": attacks.MimicAttack().apply(**peer_input),
            "inf": attacks.InfAttack().apply(**peer_input),
        }
        for spec, expected in theirs.items():
            malicious = byzflow.attack(spec, honest, f=f, preset="byzpy")
            torch.testing.assert_close(malicious, expected.expand(f, -1), rtol=1e-5, atol=2e-5)
        own = draw_rows(f, d, 100 + h)
        malicious = byzflow.attack("sign_flip", honest, f=f, preset="byzpy", own=own)
        for row, own_row in zip(malicious, own, strict=True):
            torch.testing.assert_close(row, attacks.SignFlipAttack().apply(base_grad=own_row))


@needs_peers
def test_caf_is_the_limit_of_byzpys_power_steps() -> None:
    """Few steps are another rule; with many it is ours, on rows where it ends."""
    for seed in range(5):
        x = draw_rows(9, 6, seed)
        many = make_byzpy_rule("CAF", f=1, power_iters=3000)(x)
        torch.testing.assert_close(byzflow.aggregate("caf", x, f=1), many, rtol=1e-3, atol=1e-3)


# -- Flower


def to_flower_results(x: Tensor, examples: list[int] | None = None) -> list[tuple[list[Any], int]]:
    """The rows as Flower's strategies get them: two arrays a client."""
    claims = examples or [1] * len(x)
    return [([row[:2].numpy(), row[2:].numpy().reshape(-1, 1)], claim) for row, claim in zip(x, claims, strict=True)]


def flatten_arrays(arrays: Any) -> Tensor:
    return torch.from_numpy(np.concatenate([np.asarray(array).ravel() for array in arrays])).float()


FLOWER: dict[str, Callable[[Tensor, int], Any]] = {
    "mean": lambda x, f: flower_legacy.aggregate(to_flower_results(x)),
    "median": lambda x, f: flower_legacy.aggregate_median(to_flower_results(x)),
    "krum": lambda x, f: flower_legacy.aggregate_krum(to_flower_results(x), f, 0),
    "multi_krum": lambda x, f: flower_legacy.aggregate_krum(to_flower_results(x), f, 1),
    "multi_krum(m=3)": lambda x, f: flower_legacy.aggregate_krum(to_flower_results(x), f, 3),
}


@pytest.mark.parametrize("spec", FLOWER)
def test_flower_agrees(spec: str) -> None:
    assert_matches_other_library(
        "flower", spec, lambda f: lambda x: flatten_arrays(FLOWER[spec](x, f)), [s for s in SIZES if s[0] >= s[1] + 4]
    )


def test_flower_agrees_on_the_trimmed_mean_where_beta_n_is_whole() -> None:
    for n in (5, 10, 15, 20):
        x = draw_rows(n, 12, n)
        ours = byzflow.aggregate("trimmed_mean", x, preset="flower")
        torch.testing.assert_close(ours, flatten_arrays(flower_legacy.aggregate_trimmed_avg(to_flower_results(x), 0.2)))
        torch.testing.assert_close(ours, torch.from_numpy(trim_mean(x.numpy(), 0.2)))


def test_flowers_first_bulyan_is_ours() -> None:
    """With f of 3 or more: below, the last scores count one neighbour, and nearest neighbours tie."""
    for n, f, seed in ((15, 3, 0), (16, 3, 1), (19, 4, 2), (21, 4, 3)):
        x = draw_rows(n, 20, seed)
        expected = flatten_arrays(
            flower_legacy.aggregate_bulyan(to_flower_results(x), f, flower_legacy.aggregate_krum, to_keep=0)
        )
        torch.testing.assert_close(byzflow.aggregate("bulyan", x, f=f), expected)


def to_flower_records(x: Tensor) -> list[Any]:
    """The rows as the strategies of Flower's Message API get them."""
    return [app.RecordDict({"arrays": app.ArrayRecord([row.numpy()])}) for row in x]


def select_with_flower_multikrum(x: Tensor, f: int, count: int) -> Tensor:
    records = flower_multikrum.select_multikrum(to_flower_records(x), f, count)
    return torch.stack([torch.from_numpy(record["arrays"].to_numpy_ndarrays()[0]) for record in records])


def test_flowers_second_bulyan_is_the_one_that_picks_at_once() -> None:
    others = 0
    for n, f, seed in ((15, 3, 0), (16, 3, 1), (19, 4, 2), (21, 4, 3)):
        x = draw_rows(n, 20, seed)
        chosen = select_with_flower_multikrum(x, f, n - 2 * f)
        expected = aggregate_n_closest_weights(
            [chosen.median(0).values.numpy() if len(chosen) % 2 else np.median(chosen.numpy(), 0)],
            [[row.numpy()] for row in chosen],
            n - 4 * f,
        )[0]
        ours = byzflow.aggregate("bulyan", x, f=f, preset="flower")
        torch.testing.assert_close(ours, torch.from_numpy(expected))
        others += not torch.allclose(byzflow.aggregate("bulyan", x, f=f), ours)
    assert others >= 2


@pytest.mark.parametrize("m", [1, 3])
def test_flowers_newer_krum_agrees(m: int) -> None:
    assert_matches_other_library(
        "flower",
        f"multi_krum(m={m})",
        lambda f: lambda x: select_with_flower_multikrum(x, f, m).mean(0),
        [(9, 3, 50), (12, 4, 7)],
    )


# -- where the others are wrong


class IterationLimitError(Exception):
    """More turns than any definition needs."""


@pytest.fixture
def caf_iteration_limit(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Counts the turns of the others' CAF, and ends it after 500."""
    if describe_missing_libraries():
        pytest.skip(describe_missing_libraries())
    count: list[int] = []

    def limit_calls(function: Any) -> Any:
        def call_within_limit(*args: Any) -> Any:
            count.append(1)
            if len(count) > 500:
                raise IterationLimitError
            return function(*args)

        return call_within_limit

    for module, name in ((import_other_library("byzpy.aggregators.norm_wise.caf"), "_dominant_eigenpair"),
                         (import_other_library("byzfl.utils.torch_tools"), "dot")):  # fmt: skip
        monkeypatch.setattr(module, name, limit_calls(getattr(module, name)))
    return count


@pytest.mark.weekly
@pytest.mark.parametrize(("n", "f"), [(7, 1), (11, 2)])
@pytest.mark.parametrize(("library", "outlier"), [("byzpy", 1e3), ("byzpy", 1e6), ("byzfl", 1e6)])
def test_caf_of_both_does_not_end(library: str, outlier: float, n: int, f: int, caf_iteration_limit: list[int]) -> None:
    honest = 1 + 0.1 * draw_normal(n - f, 50)
    x = torch.cat([torch.full((f, 50), outlier), honest])
    with pytest.raises(IterationLimitError):
        make_byzfl_rule("CAF", f)(x) if library == "byzfl" else make_byzpy_rule("CAF", f=f)(x)
    assert float((byzflow.aggregate("caf", x, f=f) - honest.mean(0)).norm()) < 0.5


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("library", ["byzfl", "byzpy"])
def test_caf_of_both_returns_the_outlier(library: str, caf_iteration_limit: list[int]) -> None:
    honest = 1 + 0.1 * draw_normal(6, 50)
    x = torch.cat([torch.full((1, 50), 1e18), honest])
    value = make_byzfl_rule("CAF", 1)(x) if library == "byzfl" else make_byzpy_rule("CAF", f=1)(x)
    assert float(value.abs().min()) > 1e17
    assert float((byzflow.aggregate("caf", x, f=1) - honest.mean(0)).norm()) < 0.5


@needs_peers
def test_caf_and_smea_of_byzfl_give_nothing_or_chance() -> None:
    x = draw_normal(7, 5)
    assert make_byzfl_rule("CAF", 0)(x) is None
    assert make_byzfl_rule("CAF", 2)(torch.cat([x, x[:1] * torch.nan])) is None
    with pytest.raises(TypeError):
        make_byzfl_rule("SMEA", 2)(x[:1].expand(7, 5))
    for name in ("CAF", "SMEA"):
        torch.manual_seed(0)
        values = [make_byzfl_rule(name, 2)(x) for _ in range(5)]
        assert max(float((value - values[0]).abs().max()) for value in values) > 0.01
    torch.testing.assert_close(byzflow.aggregate("caf", x, f=0), x.mean(0))
    torch.testing.assert_close(byzflow.aggregate("smea", x[:1].expand(7, 5), f=2), x[0])


@needs_peers
def test_one_power_step_is_not_smea() -> None:
    """ByzFL's choice has a larger top eigenvalue than the least, which ours has; ByzPy's is exact."""
    larger = 0
    for seed in range(10):
        x = draw_rows(9, 20, seed)

        def compute_top_eigenvalue(value: Tensor, x: Tensor = x) -> float:
            """The top eigenvalue of the 7 rows of which it is the mean."""
            sets = torch.tensor(list(combinations(range(9), 7)))
            chosen = x[sets[(x[sets].mean(1) - value).norm(dim=1).argmin()]]
            return float(torch.linalg.svdvals(chosen - chosen.mean(0))[0] ** 2)

        torch.manual_seed(seed)
        ours, theirs = (
            compute_top_eigenvalue(byzflow.aggregate("smea", x, f=2)),
            compute_top_eigenvalue(make_byzfl_rule("SMEA", 2)(x)),
        )
        assert ours <= theirs * (1 + 1e-5)
        larger += theirs > ours * 1.01
    assert larger >= 5


@needs_peers
@pytest.mark.parametrize("where", [0, -1])
def test_a_nan_row_wins_byzfls_krum(where: int) -> None:
    x = make_corrupt_updates(torch.nan, where)
    assert make_byzfl_rule("Krum", 1)(x).isnan().all()
    assert torch.isfinite(byzflow.aggregate("krum", x, f=1, preset="byzfl")).all()


@needs_peers
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("value", [torch.nan, torch.inf])
def test_one_row_that_is_not_finite_spoils_the_others_results(value: float) -> None:
    x = make_corrupt_updates(value)
    peer_results = {
        "ByzFL's centred clipping": make_byzfl_rule("CenteredClipping")(x),
        "ByzPy's geometric median": make_byzpy_rule("GeometricMedian")(x),
        "Flower's mean": flatten_arrays(flower_legacy.aggregate(to_flower_results(x))),
    }
    if value != value:
        peer_results |= {
            "ByzFL's MeaMed": make_byzfl_rule("Meamed", 1)(x),
            "ByzFL's geometric median": make_byzfl_rule("GeometricMedian")(x),
            "ByzPy's median": make_byzpy_rule("CoordinateWiseMedian")(x),
            "ByzPy's MeaMed": make_byzpy_rule("MeanOfMedians", f=1)(x),
            "Flower's median": flatten_arrays(flower_legacy.aggregate_median(to_flower_results(x))),
        }
    assert [name for name, result in peer_results.items() if torch.isfinite(result).all()] == []
    for spec in ("centered_clipping(tau=100)", "geometric_median", "mean", "multi_krum", "meamed", "median"):
        assert torch.isfinite(byzflow.aggregate(spec, x, f=1)).all()


@needs_peers
def test_nnm_of_byzpy_loses_every_row_to_one() -> None:
    x = make_corrupt_updates(torch.nan)
    assert not torch.isfinite(make_byzpy_rule("NearestNeighborMixing", f=2)(x)).any()
    assert byzflow.aggregate("nnm", x, f=2).shape == (6, 5)


@needs_peers
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("huge", [1e20, 1e30])
def test_mda_and_smea_of_byzpy_and_a_huge_row(huge: float) -> None:
    honest, outlier = draw_normal(8, 30), torch.full((1, 30), huge)
    first, last = torch.cat([outlier, honest]), torch.cat([honest, outlier])
    theirs = make_byzpy_rule("MinimumDiameterAveraging", f=1)
    assert float(theirs(first).abs().max()) > 1e18
    torch.testing.assert_close(theirs(last), byzflow.aggregate("mda", first, f=1))
    with pytest.raises(np.linalg.LinAlgError):
        make_byzpy_rule("SMEA", f=2)(first)
    assert float(byzflow.aggregate("smea", first, f=2).abs().max()) < 3


@needs_peers
def test_centered_clipping_of_byzpy_follows_the_outlier() -> None:
    honest = draw_normal(9, 20)
    for huge in (1e2, 1e4, 1e18):
        x = torch.cat([honest, torch.full((1, 20), huge)])
        assert float((make_byzpy_rule("CenteredClipping", c_tau=1.0)(x) - honest.mean(0)).norm()) > huge / 4
        ours = byzflow.aggregate("centered_clipping(tau=1)", x, preset="byzpy")
        assert float((ours - honest.mean(0)).norm()) < 2


@needs_peers
def test_the_geometric_median_of_byzfl_is_the_mean_of_small_rows() -> None:
    x = torch.cat([draw_normal(9, 20), 30 + draw_normal(2, 20, seed=1)])
    small = 1e-3 * x
    theirs, ours = make_byzfl_rule("GeometricMedian")(small), byzflow.aggregate("geometric_median", small)
    assert float((theirs - small.mean(0)).norm()) < 0.1 * float(small.mean(0).norm())
    assert float((ours - small[:9].mean(0)).norm()) < 0.1 * float(small.mean(0).norm())


@needs_peers
@pytest.mark.parametrize(("k", "stalled", "cost"), [(4, 40, 38.6), (50, 500, 496.5)])
def test_the_geometric_median_of_byzpy_stays_on_a_row(k: int, stalled: float, cost: float) -> None:
    x = torch.cat([torch.zeros(1, k), 10 * torch.eye(k)])
    assert float((x - make_byzpy_rule("GeometricMedian")(x)).norm(dim=1).sum()) == pytest.approx(stalled)
    assert float((x - byzflow.aggregate("geometric_median", x)).norm(dim=1).sum()) < cost


@needs_peers
def test_krum_mda_and_nnm_of_byzpy_prefer_bad_rows_far_from_the_origin() -> None:
    wrong = dict.fromkeys(("krum", "mda", "nnm"), 0)
    for seed in range(20):
        honest = 2000 + 0.01 * draw_normal(7, 1000, seed=seed)
        x = torch.cat([2000 + 0.05 * draw_normal(3, 1000, seed=1000 + seed), honest])
        wrong["krum"] += bool((x[:3] == make_byzpy_rule("Krum", f=3)(x)).all(1).any())
        center = honest.mean(0)
        wrong["mda"] += float((make_byzpy_rule("MinimumDiameterAveraging", f=3)(x) - center).abs().max()) > 1e-3
        wrong["nnm"] += float((make_byzpy_rule("NearestNeighborMixing", f=3)(x)[3:] - center).abs().max()) > 1e-3
        assert not (x[:3] == byzflow.aggregate("krum", x, f=3)).all(1).any()
        for spec in ("mda", "nnm"):
            near = byzflow.aggregate(spec, x, f=3)
            assert float(((near if spec == "mda" else near[3:]) - center).abs().max()) < 1e-3
    assert min(wrong.values()) >= 15


@needs_peers
def test_the_median_of_byzpy_is_the_lower_one() -> None:
    x = draw_normal(4, 1000)
    assert float(make_byzpy_rule("CoordinateWiseMedian")(x).mean()) < -0.25
    assert abs(float(byzflow.aggregate("median", x).mean())) < 0.05


def test_flower_trims_one_too_few() -> None:
    x = torch.arange(47.0).square().unsqueeze(1)
    beta = 3 / 47
    assert float(trim_mean(x.numpy(), beta)[0]) == pytest.approx(float(x[2:45].mean()))
    assert float(byzflow.aggregate(f"trimmed_mean(beta={beta!r})", x)) == pytest.approx(float(x[3:44].mean()))


def test_a_claim_of_examples_owns_multi_krum_in_flower() -> None:
    x = draw_rows(9, 12, 0)
    inlier = int(byzflow.parse("krum", f=1).explain(x).weights.argmax())
    claims = [10**9 if i == inlier else 1 for i in range(9)]
    theirs = flatten_arrays(flower_legacy.aggregate_krum(to_flower_results(x, claims), 1, 6))
    torch.testing.assert_close(theirs, x[inlier], rtol=0, atol=1e-5)
    with pytest.raises(ByzflowError):
        byzflow.aggregate("multi_krum", x, f=1, preset="flower", sample_weights=claims)


@needs_peers
def test_clipping_and_arc_of_byzfl_write_to_their_input_and_mimic_of_byzpy_returns_it() -> None:
    x = 10 * draw_normal(7, 5)
    for theirs, ours in ((make_byzfl_rule("Clipping"), "clipping"), (make_byzfl_rule("ARC", 2), "arc")):
        peer_input, our_input = x.clone(), x.clone()
        theirs(peer_input)
        byzflow.aggregate(ours, our_input, f=2)
        assert not torch.equal(peer_input, x)
        assert torch.equal(our_input, x)
    honest = list(x)
    assert import_other_library("byzpy.attacks").MimicAttack().apply(honest_grads=honest) is honest[0]
    assert byzflow.attack("mimic", honest, f=1)[0].data_ptr() != honest[0].data_ptr()


@needs_peers
@pytest.mark.parametrize("dtype", [torch.float64, torch.float16, torch.int64])
def test_byzfl_makes_every_dtype_float32(dtype: torch.dtype) -> None:
    x = (10 * draw_normal(7, 5)).to(dtype)
    assert make_byzfl_rule("TrMean", 1)(x).dtype == torch.float32
    if dtype.is_floating_point:
        assert byzflow.aggregate("trimmed_mean", x, f=1).dtype == dtype
    else:
        with pytest.raises(ByzflowError, match="only floating-point"):
            byzflow.aggregate("trimmed_mean", x, f=1)


@needs_peers
@pytest.mark.parametrize("f", [1.5, True])
def test_byzpy_takes_any_f(f: Any) -> None:
    make_byzpy_rule("Krum", f=f)
    with pytest.raises(ByzflowError, match="f must be an int"):
        byzflow.parse(f"krum(f={str(f).lower()})")


@needs_peers
def test_optimised_attacks_of_byzfl_advance_the_state_of_the_defence() -> None:
    honest = draw_normal(9, 20)
    defence = make_byzfl_rule("CenteredClipping", tau=1.0)
    defence(honest)
    before = defence.m.clone()
    import_other_library("byzfl.attacks").Optimal_ALittleIsEnough(agg=defence, pre_agg_list=[], f=3)(honest)
    assert float((defence.m - before).norm()) > 0.1


@needs_peers
@pytest.mark.parametrize(("ours", "theirs"), [("opt_alie", "ALittleIsEnough"), ("opt_ipm", "InnerProductManipulation")])
def test_the_search_of_byzfl_finds_less(ours: str, theirs: str) -> None:
    shares = []
    for seed in range(6):
        honest = 0.5 + draw_normal(9, 10, seed=seed)
        search = getattr(import_other_library("byzfl.attacks"), f"Optimal_{theirs}")
        row = search(
            agg=make_byzfl_rule("GeometricMedian", nu=1e-6, T=50), pre_agg_list=[make_byzfl_rule("NNM", 3)], f=3
        )(honest)
        malicious = byzflow.attack(ours, honest, f=3, against="nnm | geometric_median")

        def measure_damage(bad: Tensor, honest: Tensor = honest) -> float:
            value = byzflow.aggregate("nnm | geometric_median", torch.cat([honest, bad]), f=3)
            return float((value - honest.mean(0)).norm())

        shares.append(measure_damage(row.expand(3, -1)) / measure_damage(malicious))
    assert max(shares) < 1.05, "ours is at most a little below the best"
    assert sum(shares) / len(shares) < 0.95
    assert min(shares) < 0.8


@needs_peers
def test_noise_of_byzpy_with_a_seed_is_the_same_in_every_round() -> None:
    honest = list(draw_normal(5, 30))
    theirs = import_other_library("byzpy.attacks").GaussianAttack(seed=4)
    assert torch.equal(theirs.apply(honest_grads=honest), theirs.apply(honest_grads=honest))
    ours = byzflow.parse("gaussian(seed=4)", f=1).explain(honest)
    again = byzflow.parse("gaussian(seed=4)", f=1).explain(honest, **ours.state)
    assert not torch.equal(ours.value[0], again.value[0])


@needs_peers
def test_flipping_labels_in_byzpy_changes_the_mode_and_the_statistics_of_the_model() -> None:
    model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3)).eval()
    statistics = model[1].running_mean.clone()
    attack = import_other_library("byzpy.attacks").LabelFlipAttack(num_classes=3)
    attack.apply(model=model, x=draw_normal(8, 4), y=torch.arange(8) % 3)
    assert model.training
    assert not torch.equal(model[1].running_mean, statistics)
