"""The table of each site's scores, and the suspect that exclusions make together with a far higher loss."""

import json
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from flwr.app import Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.aggregation.monitor import opposition
from byzflow.aggregation.monitor.suspects import HIGH_LOSS, Ratings, judge_updates, list_suspects
from byzflow.engine.declared_state import Exclusion
from byzflow.verdicts.evaluations import ScoreGaps
from byzflow.verdicts.rounds import Round
from byzflow.verdicts.verdict import judge_rounds
from byzflow_flower import Robust
from tests.flower.commands import invoke_cli
from tests.flower.federation import make_client, make_grid, run_strategy

WEAK_EXCLUSION = Exclusion("it differs", is_strong=False)


def make_site(score, **options):
    """Return a client whose evaluation reports `score(round)`."""

    def evaluate(message, _):
        metrics = {"num-examples": 50} | score(message.content["config"]["server-round"])
        return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)

    return make_client(evaluate=evaluate, **options)


@pytest.mark.medium
def test_each_format_has_the_scores_under_any_name_but_the_page_of_one_site_does_not(tmp_path):
    file = tmp_path / "audit.jsonl"
    known = {"accuracy": 0.9, "auc": 0.9, "loss": 0.2}
    sites = dict.fromkeys(range(7), make_site(lambda number: known | {"hits|<k>": [0.6, 0.5, 0.875, 0.8][number - 1]}))
    sites[3] = make_site(lambda number: known | {"hits|<k>": 0.013 * number})
    run_strategy(Robust(FedAvg(), audit_file=file, node_names={103: "Leeds"}), make_grid(hostile=sites), 4)
    rows = json.loads(invoke_cli("report", file, "--format", "json").stdout)["scores"]
    assert len(rows) == 4 * 7
    far, usual, *_ = (row for row in rows if row["metric"] == "hits|<k>")
    assert [row for row in rows if row["is_far"]] == [far]
    assert (far["site"], far["last"]) == ("Leeds", {"round": 4, "value": 0.052})
    assert [usual[column]["round"] for column in ("first", "lowest", "highest", "last")] == [1, 2, 3, 4]
    for kind in ("md", "html"):
        text = invoke_cli("report", file, "--format", kind).stdout
        assert "0.875 (3)" in text
        assert "<k>" not in text
    page = invoke_cli("report", file, "--site", "Leeds").stdout
    assert "Leeds" in page
    assert "Scores by site" not in page
    assert "0.875 (3)" not in page


def test_a_federation_has_the_table_too_without_counts_recalls_and_nan():
    values = [float("nan"), 3.0, 2.0]
    sites = [{"a": {"samples": 9, "recall/x": 1.0, "rmse": value}} for value in values]
    (row,) = judge_rounds([Round(number, "a", sites=own) for number, own in enumerate(sites, 1)]).scores
    assert (row["metric"], row["first"], row["lowest"]["value"]) == ("rmse", {"round": 2, "value": 3.0}, 2.0)


@pytest.mark.parametrize(
    ("others", "own", "examples", "is_far"),
    [
        ([0.6, 0.7, 0.8, 0.9, 0.95], 0.3, 100, True),  # they differ too much for the rule of deviations
        ([60, 70, 80, 90, 95], 30, 100, True),
        ([0.6, 0.7, 0.8, 0.9, 0.95], 0.3, 10, False),
        ([0.85, 0.86, 0.87, 0.88, 0.89], 0.0, 2, True),  # two scans
        ([0.33, 0.33, 0.34, 0.35, 0.35], 0.55, 25, False),
        ([0.33, 0.33, 0.34, 0.35, 0.35], 0.55, 2500, True),
        ([1.0, 1.0, 2.0, 3.0, 3.0], 7.5, 2500, False),  # 5.5 median deviations
        ([1.0, 1.0, 2.0, 3.0, 3.0], 8.5, 2500, True),
    ],
)
def test_a_site_is_far_only_beyond_chance_and_the_usual_spread(others, own, examples, is_far):
    gaps = ScoreGaps()
    gaps.add({f"site {k}": {"examples": examples, "x": value} for k, value in enumerate([own, *others])})
    assert list(gaps.gaps) == ([("site 0", "x")] if is_far else [])


@pytest.mark.parametrize(("metric", "is_far"), [("f1", True), ("eval_loss", False), ("rmse", False)])
def test_a_low_loss_within_the_usual_spread_is_no_low_score(metric, is_far):
    gaps = ScoreGaps()
    values = [0.3, 0.6, 0.7, 0.8, 0.9, 0.95]
    gaps.add({f"site {k}": {"examples": 100, metric: value} for k, value in enumerate(values)})
    assert bool(gaps.gaps) == is_far


def find_suspects(own, others, excluded=(0,), column="test_losses"):
    """Return the suspects after sender 0 has reported these losses. The exclusions alone are weak evidence."""
    rng = np.random.default_rng(0)
    common = rng.normal(size=200)
    exclusions = dict.fromkeys(excluded, WEAK_EXCLUSION)
    state = {}
    for loss in own:
        rows = common + rng.normal(size=(7, 200))
        options = {column: [loss, *others], "exclusions": exclusions, "ratings": Ratings(2)}
        state |= judge_updates(rows, range(7), state, **options)
    return list_suspects(state)


@pytest.mark.parametrize("column", ["losses", "test_losses"])
def test_exclusions_with_a_far_higher_loss_make_a_suspect(column):
    assert find_suspects([0.5] * 4, [0.1] * 6, column=column) == {0: HIGH_LOSS}
    assert find_suspects([0.5] * 4, [0.1] * 6, excluded=(), column=column) == {}


@pytest.mark.parametrize(
    ("own", "others"),
    [
        ([0.35] * 6, [0.1] * 6),
        ([2.0] + [0.05] * 5, [0.001] * 6),  # the model has learned its data too
        ([0.5] * 6, [1e-9, 1e-9, 0.01, 0.01, 0.01, 0.2]),  # two liars pull the median down
        ([0.5] * 6, [1e-9, 1e-9] + [float("nan")] * 4),  # only they have evaluated
    ],
)
def test_a_moderate_loss_or_liars_make_no_suspect(own, others):
    assert find_suspects(own, others) == {}


@pytest.mark.parametrize(("first", "suspects"), [(0.4, []), (0.2, [0])])
def test_another_prevalence_explains_a_high_loss_unless_it_has_risen(first, suspects, monkeypatch):
    monkeypatch.setattr(opposition, "resembles_other_prevalence", lambda *_: True)
    rng = np.random.default_rng(0)
    common = rng.normal(size=200)
    state = {}
    for loss in [first] + [0.5] * 5:
        options = {"exclusions": {0: WEAK_EXCLUSION._replace(agreement=-0.1)}, "test_losses": [loss] + [0.1] * 6}
        state |= judge_updates(common + rng.normal(size=(7, 200)), range(7), state, ratings=Ratings(2), **options)
    assert list(list_suspects(state)) == suspects


@dataclass(frozen=True)
class DoubtsFirst(byzflow.Mixing):
    name = "doubts_first"
    is_excluded = byzflow.sender_state()

    def weights(self, gram, state):
        state.is_excluded[0] = 1
        return gram.mean_of(torch.arange(1, gram.n))

    def explain_exclusion(self, state):
        return WEAK_EXCLUSION if state.is_excluded else None


@pytest.mark.medium
@pytest.mark.parametrize(("name", "suspects"), [("val_loss", ["node 100"]), ("dice_loss", [])])
def test_the_loss_of_a_flower_evaluation_reaches_the_monitor(name, suspects):
    sites = dict.fromkeys(range(7), make_site(lambda _: {name: 0.1})) | {0: make_site(lambda _: {name: 0.7})}
    strategy = Robust(FedAvg(), DoubtsFirst())
    run_strategy(strategy, make_grid(hostile=sites), 4)
    assert byzflow.make_verdict(strategy).suspects == suspects
