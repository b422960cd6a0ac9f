"""`byzflow.theory` reports the published robustness bounds, and `kappa_search` finds no violation."""

import json
import math

import pytest
from click.testing import CliRunner

import byzflow
from byzflow.cli import group
from byzflow.errors import SpecError
from tests.tiers import weekly_case

pytestmark = pytest.mark.medium

SPECS_WITH_BOUNDS = [
    "trimmed_mean",
    "median",
    "geometric_median",
    "krum(neighbors=n-f-1)",
    "mda",
    "mva",
    "smea",
    "meamed",
    "nnm | trimmed_mean",
    "nnm | krum(neighbors=n-f-1)",
    "arc | trimmed_mean",
    "arc | nnm | median",
]


@pytest.mark.sweep(quick=0, ci=4)
@pytest.mark.parametrize(("n", "f"), [(7, 2), weekly_case(9, 1)])
@pytest.mark.parametrize("spec", SPECS_WITH_BOUNDS)
def test_no_quoted_bound_is_violated(spec: str, n: int, f: int) -> None:
    upper = byzflow.theory(spec, n, f).kappa_upper
    assert upper is not None
    worst_case = byzflow.kappa_search(spec, n, f, seed=1, evaluations=300, restarts=4)
    assert 0 < worst_case.kappa <= upper


def test_the_search_finds_bad_cases() -> None:
    """Every rule has kappa >= f/(n - 2f); rules known to be worse are found to be so."""
    assert byzflow.kappa_search("trimmed_mean", 7, 2, evaluations=400).kappa > 0.6
    assert byzflow.kappa_search("median", 7, 2, evaluations=400).kappa > 1.4
    assert byzflow.kappa_search("cge", 7, 2, evaluations=400).kappa > 1e3
    assert byzflow.kappa_search("mean", 7, 2, evaluations=400).kappa > 0.39  # f/(n - f) at least


def test_the_search_repeats_by_its_seed_and_shows_its_rows() -> None:
    first, second = (byzflow.kappa_search("median", 7, 2, seed=3, evaluations=80) for _ in range(2))
    assert first.kappa == second.kappa
    honest = first.rows[list(first.honest)]
    error = (byzflow.aggregate("median", first.rows, f=2) - honest.mean(0)).square().sum()
    assert float(error / (honest - honest.mean(0)).square().sum(1).mean()) == pytest.approx(first.kappa)


def test_known_values() -> None:
    a = 4 / 12
    theory = byzflow.theory("trimmed_mean", 20, 4)
    assert theory.kappa_upper == pytest.approx(6 * a * (1 + a))
    assert theory.kappa_lower == pytest.approx(a)
    assert theory.lambda_upper == pytest.approx(4 / 16 * 2 * math.sqrt(16))
    assert byzflow.theory("trimmed_mean", 20, 4, d=1).lambda_upper == pytest.approx(4 / 16)
    assert byzflow.theory("median", 20, 4).kappa_upper == pytest.approx(4 * (1 + a) ** 2)
    assert byzflow.theory("krum(neighbors=n-f-1)", 20, 4).kappa_upper == pytest.approx(6 * (1 + a))
    assert byzflow.theory("krum", 20, 4).kappa_upper is None
    assert byzflow.theory("nnm | median", 20, 4).kappa_upper == pytest.approx(8 * 4 / 16 * (4 * (1 + a) ** 2 + 1))
    assert byzflow.theory("arc | median", 20, 4).kappa_upper == pytest.approx(4 * (1 + a) ** 2 + 8 / 12)
    assert byzflow.theory("clipping | median", 20, 4).kappa_upper is None
    assert byzflow.theory("bucketing | median", 20, 4).breakdown == 0.25
    assert byzflow.theory("mean", 20, 4).breakdown == 0


def test_theory_reports_invalid_settings() -> None:
    theory = byzflow.theory("krum", 8, 3)
    assert not theory.valid
    assert theory.note == "krum(f=3) needs at least 9 senders, got 8"
    assert byzflow.theory("mean", 8, 5).kappa_lower is None
    for n, f in ((0, 0), (5, 5), (5, -1)):
        with pytest.raises(SpecError, match="theory needs"):
            byzflow.theory("mean", n, f)
    with pytest.raises(SpecError, match="is an attack"):
        byzflow.theory("alie", 5, 1)
    with pytest.raises(SpecError, match="at most 20,000"):
        byzflow.kappa_search("median", 60, 20)


def test_the_command() -> None:
    result = CliRunner().invoke(group, ["theory", "--n", "20", "--f", "4"], env={"COLUMNS": "120"})
    assert result.exit_code == 0, result.output
    assert "kappa below 0.333" in result.output
    assert "geometric_median" in result.output
    entries = json.loads(CliRunner().invoke(group, ["theory", "median", "--n", "20", "--f", "4", "--json"]).output)
    assert entries[0]["kappa_upper"] == pytest.approx(64 / 9)
    assert entries[0]["behind_nnm"]["kappa_upper"] == pytest.approx(2 * (64 / 9 + 1))
    wrong = CliRunner().invoke(group, ["theory", "medain", "--n", "20", "--f", "4"])
    assert wrong.exit_code == 2
    assert "did you mean median" in wrong.stderr
