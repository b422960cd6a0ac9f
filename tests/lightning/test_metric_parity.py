"""With "auto", each metric of torchmetrics has the value of plain DDP, or that of the ranks that are not excluded."""

import pytest
from torchmetrics import wrappers

from tests.lightning.metric_catalog import CATALOG
from tests.tiers import weekly_case

pytestmark = pytest.mark.slow
TYPICAL = ["compute group", "BinaryAUROC", "MulticlassConfusionMatrix", "CosineSimilarity", "Running", "CatMetric"]
OTHERS = [name for name in CATALOG if name not in TYPICAL]
NAMES_PER_LAUNCH = 24
GROUPS = [OTHERS[start : start + NAMES_PER_LAUNCH] for start in range(0, len(OTHERS), NAMES_PER_LAUNCH)]
TOTALS = ("Sum", "Running", "ConfusionMatrix", "StatScores", "TotalVariation", "CosineSimilarity", "summed score")


@pytest.fixture(params=[TYPICAL, *map(weekly_case, GROUPS)], ids=lambda names: names[0])
def report(request, run_on_ranks):
    report = run_on_ranks(3, "metric_parity", *request.param)
    assert {case.partition("/")[0] for case in report["plain"]} == set(request.param)
    return report


def approximate(expected):
    return pytest.approx(expected, rel=1e-4, abs=1e-6, nan_ok=True)


def test_healthy_ranks_get_the_values_of_plain_ddp(report):
    for case, plain in report["plain"].items():
        auto = report["auto"][case]
        assert auto["results"] == list(map(approximate, plain["results"])), case
        assert auto["logged"] == approximate(plain["logged"]), case


def test_an_exclusion_gives_the_values_of_the_other_ranks_and_keeps_the_scale_of_totals(report):
    for case, results in report["healthy"].items():
        name = case.partition("/")[0]
        excluded = report["excluded"][case]
        expected = list(map(approximate, results))
        if name == "MinkowskiDistance":
            expected = [approximate([1.5 ** (1 / 3) * number for number in numbers]) for numbers in results]
        elif name.startswith("Sum") or name.endswith(TOTALS):
            rounding = 1.01 if name.endswith(("Matrix", "Scores")) else 0  # a support adds two rounded counts
            expected = [pytest.approx([1.5 * number for number in numbers], 1e-4, rounding) for numbers in results]
        assert excluded["results"] == expected, case
        assert excluded["logged"] == approximate([numbers[-1] for numbers in excluded["results"]]), case


def test_the_catalog_has_each_wrapper():
    assert set(wrappers.__all__) <= CATALOG.keys()
