"""`byzflow report --site` tells a site its findings, and nothing of another site."""

import json
import re

import pytest
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.pages.site_page import compute_middle_mean, render_site_page
from byzflow.pages.verdict_page import render_validation_loss
from byzflow.verdicts.evidence import Evidence, Source
from byzflow.verdicts.rounds import Round
from byzflow_flower import ClientLoss
from tests.verdicts.consortium import MISNUMBERED_LABELS, train_consortium

NAMES = dict(zip(range(770001, 770007), ["Aarhus", "Bergen", "Cork", "Leeds", "Porto", "Turku"], strict=True))


def report(file, *arguments):
    return CliRunner().invoke(group, ["report", str(file), *arguments])


def list_numbers(page):
    """Return the numbers in the source, without its styles and the geometry of its curves."""
    text = re.sub(
        r'<style>.*?</style>| (points|d|x|y|width|height|viewBox|stroke-width)="[^"]*"', "", page, flags=re.DOTALL
    )
    return set(re.findall(r"\d+(?:\.\d+)?", text))


@pytest.mark.medium
@pytest.mark.parametrize("nodes", [6, 3], ids=["six sites", "three sites"])
def test_the_page_of_a_site_has_no_name_id_or_figure_of_another(nodes, tmp_path):
    file = tmp_path / "Aarhus.jsonl"
    names = dict(list(NAMES.items())[:nodes])
    own, site = list(names.items())[min(3, nodes - 1)]
    strategy = train_consortium(MISNUMBERED_LABELS, 5, seed=1, ids=names, node_names=names, audit_file=file)
    losses = {node: set() for node in names}
    for training, evaluation in zip(strategy.audit, strategy._run.trail.evaluation, strict=True):
        for node in names:
            losses[node] |= {f"{training.losses[node]:.3g}", f"{evaluation.self_reported[node]['loss']:.3g}"}

    page, whole = report(file, "--site", site).stdout, report(file).stdout
    assert page == report(file, "--site", str(own)).stdout
    assert losses[own] <= list_numbers(page)
    assert ("<small>others" in page) == (nodes == 6)
    assert ("it raised the validation loss by" in page) == (nodes == 6)
    assert ("class numbers" in page) == (nodes == 6)
    assert "<h2>Validation loss" in page
    assert "<h2>Validation loss" in whole
    shown = list_numbers(re.sub(r"<small>others.*?</small>|<h2>Validation loss.*?</figure>|by [\d.]+%", "", page))
    for node in names.keys() - {own}:
        assert names[node] in whole
        assert names[node] not in page
        assert str(node) not in page
        assert shown.isdisjoint(losses[node] - losses[own])
    assert "160" not in shown


@pytest.mark.parametrize("source", Source)
def test_no_evidence_quotes_a_median_or_the_text_of_a_plugin(source):
    text = Evidence(source, 1.0, size=47.0, reference=83.0, agreement=-0.59, reason="it equals Cork").describe()
    if source == Source.VALIDATION:
        text = "it raised the validation loss by 3% on average, and Cork by 47%"
    names = ["Leeds", "Cork", "Porto"]
    facts = {"suspects": {"Leeds": text}, "sources": {"Leeds": source}, "exclusions": {"Leeds": text}}
    facts |= {"losses": {"Leeds": 9.0, "Cork": 0.61, "Porto": 0.72}, "weights": {"Leeds": 0.7, "Cork": 0.3, "Porto": 0}}
    rounds = [Round(number, names, **facts) for number in (1, 2, 3)]
    rounds.append(Round(4, names, failed={"Leeds": "error 2: no answer from node-12"}, node_ids={"Cork": "12"}))
    page = render_site_page(rounds, "Leeds")
    assert "What to check" in page
    assert "Cork" not in page
    assert "node-12" not in page
    assert list_numbers(page).isdisjoint({"47", "83", "47.00", "83.00", "0.59", "0.61", "0.72", "2.10"})


@pytest.mark.parametrize(
    ("others", "mean"),
    [([1, 2, 3, 4], None), ([1, 2, 3, 4, float("nan")], None), ([0, 1, 2, 6, 99], 3), ([0, 1, 2, 3, 6, 9, 50, 99], 5)],
)
def test_the_others_are_a_mean_of_three_middle_values_or_more(others, mean):
    values = {"Leeds": 2.5} | {f"node {node}": value for node, value in enumerate(others)}
    assert compute_middle_mean(values, "Leeds") == pytest.approx(mean)


@pytest.mark.medium
def test_the_loss_of_a_validator_is_no_figure_for_another_site(tmp_path):
    file = tmp_path / "audit.jsonl"
    train_consortium(MISNUMBERED_LABELS, 2, seed=1, f=1, server_loss=ClientLoss([1], "loss"), audit_file=file)
    assert "<h2>Validation loss" in report(file).stdout
    assert "<h2>Validation loss" not in report(file, "--site", "node 4").stdout


def test_a_loss_of_unknown_origin_is_no_figure_for_a_site():
    rounds = [Round(1, ["Leeds", "Cork"], basis={"first_loss": 1.81, "loss": 1.81})]
    assert "1.81" in render_validation_loss(rounds)
    assert "1.81" not in render_site_page(rounds, "Leeds")


def test_a_negative_validation_loss_is_drawn_in_its_range():
    rounds = [Round(1, basis={"loss": -0.2}), Round(2, basis={"loss": -0.4, "next_loss": -0.8})]
    figure = render_validation_loss(rounds)
    assert "-0.2 at the start, -0.8 after round 2" in figure
    assert re.findall(r",([\d.]+)", re.search(r'points="(.*?)"', figure)[1]) == ["46.5", "81.0", "150.0"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [(["--site", "Cork"], "pass one of node 0, node 1"), (["--site", "1", "--format", "json"], "--format json")],
)
def test_an_unknown_site_and_another_format_are_refused(arguments, message, tmp_path):
    file = tmp_path / "rounds.jsonl"
    file.write_text(json.dumps({"format": 2, "round": 0, "seconds": 1, "connected": [0, 1]}) + "\n")
    result = report(file, *arguments)
    assert (result.exit_code, result.stdout) == (2, "")
    assert message in result.stderr
