"""The benchmark of averaging under attack gives the values that were measured before, and measures the aggregators."""

import pytest
import torch

import byzflow
from benchmarks.accuracy import averaging
from benchmarks.accuracy.averaging import AGGREGATORS, ATTACKS, main, mixed, run
from tests.tiers import weekly_except

REFERENCE_ERRORS = {
    "cs_plus": (1.4e-4, 3.6e-5, 1.0e-1, 2.4e-2),
    "gts": (0, 1.1e-3, 7.5e-2, 1.6e-2),
    "clipped_gossip": (2.7e-4, 5.4e-5, 3.5e-1, 4.9e-2),
    "rtc": (0, 1.1e-3, 7.5e-2, 1.6e-2),
    "ios": (0, 9.1e-4, 1.9e-1, 1.6e-2),
    "bridge": (2.8e-3, 8.2e-5, 9.6e-2, 2.4e-2),
}
"""Errors after 60 rounds with three Byzantine neighbours, by another program, in the order of `ATTACKS`."""


@pytest.mark.medium
@pytest.mark.parametrize("aggregator", weekly_except(REFERENCE_ERRORS, list(REFERENCE_ERRORS)[:1]))
def test_robust_aggregators_end_where_another_program_measured(aggregator: str) -> None:
    for attack, error in zip(ATTACKS, REFERENCE_ERRORS[aggregator], strict=True):
        result = run(aggregator, attack, f=3, rounds=30)
        assert error / 2 <= result.error <= max(2 * error, 1e-20), attack
        assert result.disagreement < 1e-4, attack


def test_one_attacker_moves_the_mean_anywhere() -> None:
    assert all(run("gossip", attack, f=1, rounds=8).error > 100 for attack in ("dissensus", "spectral", "ipm"))


def test_it_measures_the_aggregators_themselves() -> None:
    problems = torch.randn(3, 9, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64) + 5
    for aggregator in AGGREGATORS:
        rule = byzflow.parse(aggregator, f=2)
        torch.testing.assert_close(mixed(rule, problems), torch.stack([rule(rows) for rows in problems]))


@pytest.mark.medium
def test_it_prints_a_table(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(averaging, "AGGREGATORS", ("gts",))
    monkeypatch.setattr(averaging, "ATTACKS", ("dissensus",))
    main(["--f", "1"])
    *_, f, attack, cell, _ = capsys.readouterr().out.split("|")
    assert (f.strip(), attack.strip()) == ("1 (0.045, 0.727)", "dissensus")
    assert float(cell) < 1e-20, "it drops the farthest neighbour, the attacker"
