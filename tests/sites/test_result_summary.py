"""The end of a run describes the model that is in the file."""

import json
from pathlib import Path

import pytest

from byzflow.federation.result_text import format_metrics
from byzflow.learning.linear.coefficients import format_coefficients
from byzflow.learning.trained_model import read_model_file
from tests.sites.linear_runs import invoke_run, write_table_and_config


def parse_printed_site_losses(lines, heading):
    return [line.split()[4] for line in lines[lines.index(heading) + 2 :][:3]]


def format_site_losses(result):
    return [f"{site['loss']:.4g}" for site in result["sites"].values() if "loss" in site]


@pytest.mark.medium
def test_a_run_prints_the_results_of_the_kept_round_also_after_a_resume(tmp_path):
    model = {"name": "softmax", "file": str(tmp_path / "model.safetensors"), "keep": "best"}
    write_table_and_config(tmp_path, "two classes", model=model, federation={"rounds": 3}, metrics={"score": "auc"})
    saved = ("--set", f"federation.checkpoint={tmp_path / 'saved'}")
    lines, last = invoke_run(tmp_path).stdout.splitlines(), json.loads(invoke_run(tmp_path, "--json").stdout)
    assert read_model_file(Path(model["file"]))[1]["rounds"] == "2"
    best = json.loads(invoke_run(tmp_path, "--json", "--set", "federation.rounds=2", *saved).stdout)
    resumed = invoke_run(tmp_path, "--resume", *saved).stdout.splitlines()

    assert (
        parse_printed_site_losses(lines, "the sites in round 2:")
        == format_site_losses(best)
        != format_site_losses(last)
    )
    assert parse_printed_site_losses(resumed, "the sites in round 2:") == format_site_losses(best)
    for output in (lines, resumed):
        assert f"the model's file has round 2: {format_metrics(best['metrics'])}" in output
    assert best["kept"] is None
    assert last["kept"] == {"round": 2, "metrics": best["metrics"], "sites_round": 2, "sites": best["sites"]}
    assert last["metrics"] != best["metrics"]


@pytest.mark.parametrize(
    ("value", "ratio"),
    [
        (0.193, "1.213"), (-60.0, "0.5488 per 0.01"), (7.0, "2.014 per 0.1"), (5e5, "1.649 per 0.000001"),
        ({"a": 9.0}, "over 1000"), ({"a": -9.0}, "under 0.001"), (float("inf"), "over 1000"), (float("nan"), "nan"),
    ],
)  # fmt: skip
def test_an_odds_ratio_has_no_exponent(value, ratio):
    lines = format_coefficients({"yes": {"intercept": 0.0, "columns": {"x": value}}}, is_regression=False)
    assert lines[-1].endswith(f"  {ratio}")
