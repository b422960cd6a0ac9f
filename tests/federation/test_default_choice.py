"""What an omitted aggregator or f means in each kind of run, and in one that an earlier release has stored."""

import json
import pickle
import shutil
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.aggregation.rules.choice import Group, choose_aggregator
from byzflow.aggregation.state import load_state
from byzflow.aggregation.upgrade.rules import can_follow
from byzflow.cli import group
from byzflow.config import config
from byzflow.config.build import build_federation
from byzflow.config.deployment import list_earlier_reading
from byzflow.config.resolved import Resolved
from byzflow.errors import RowsError, SpecError, TooFewClients
from byzflow.experiments.plan import read_plan
from byzflow.registry.auto import ADVISED
from byzflow_flower import Robust
from tests.federation.linear_learners import make_linear_learners
from tests.federation.loopback_nodes import make_config, make_deployment
from tests.flower.federation import make_grid, run_strategy
from tests.released.future_release import patch_auto_rule

STORED = Path(__file__).parents[1] / "data" / "inputs" / "default_runs_0.15"


def format_rule(kind, f):
    return str(byzflow.parse(ADVISED[kind], f))


def invoke(*arguments):
    result = CliRunner().invoke(group, list(map(str, arguments)))
    assert result.exit_code == 0, result.output
    return result.output


@pytest.mark.parametrize(
    ("graph", "values", "expected"),
    [
        ("star", {"nodes.count": 2}, "mean"),
        ("star", {"nodes.count": 3}, format_rule("fifth", 1)),
        ("star", {"nodes.count": 11}, format_rule("fifth", 3)),
        ("star", {"nodes.count": 20, "federation.fraction": 0.25}, format_rule("fifth", 2)),
        ("star", {"nodes.count": 11, "nodes.byzantine": 1}, format_rule("server", 1)),
        ("star", {"nodes.count": 11, "aggregation.aggregator": "median"}, "median(f=3)"),
        ("star", {"nodes.count": 11, "aggregation.aggregator": "nnm(f=1) | median"}, "nnm(f=1) | median(f=1)"),
        ("star", {"nodes.count": 11, "data.server_share": 0.1}, "vetted_mean(f=5"),
        ("star", {"model.name": "linear"}, "arc(f=1) | bounded_mean(f=1)"),
        ("complete", {"nodes.count": 3}, "screened_gossip(f=1"),
        ("k_regular:4", {"nodes.count": 30}, "screened_gossip(f=1"),
        ("k_regular:6", {"nodes.count": 30}, "screened_gossip(f=2"),
        ("ring", {"nodes.count": 8}, "mean"),
        ("ring", {"nodes.count": 8, "nodes.byzantine": 1}, "screened_gossip(f=1"),
        ("ring", {"nodes.count": 8, "aggregation.f": 1}, "screened_gossip(f=1"),
    ],
)
def test_a_config_without_f(graph, values, expected):
    assert str(Resolved(make_config(values), graph).aggregator).startswith(expected)


@pytest.mark.parametrize("aggregator", ["auto", "trimmed_mean", "ios", "cs_plus"])
def test_a_simulated_ring_that_names_a_defence_needs_f(aggregator):
    with pytest.raises(SpecError, match=r"4 neighbours.*got 2.*f=1"):
        byzflow.Federation(make_linear_learners(6), "ring", aggregator)


def test_a_deployed_ring_needs_f():
    ring = {"nodes.count": 6, "federation.topology": "ring"}
    with pytest.raises(SpecError, match=r"aggregation: .*4 neighbours.*got 2"):
        make_deployment(make_config(ring))
    assert str(make_deployment(make_config(ring | {"aggregation.f": 0})).operator) == "mean"


@pytest.mark.parametrize(
    ("values", "deadline", "start_wait"),
    [
        ({}, 200, 200),
        ({"federation.topology": "complete"}, 100, 100),
        ({"federation.deadline": 5.0}, 5, 200),
        ({"aggregation.f": 1}, 10, 0),
        ({"federation.quorum": 3}, 10, 0),
    ],
)
def test_a_default_f_costs_no_slow_site_its_place(values, deadline, start_wait):
    deployment = make_deployment(make_config({"federation.deadline": None} | values))
    assert (deployment.run.rounds.deadline, deployment.start_wait) == (deadline, start_wait)


@pytest.mark.parametrize("spec", ["auto", "auto(f=1)", "direction_filter | auto"])
def test_a_given_f_is_a_floor(spec):
    server = byzflow.RobustServer(spec, None if "f=" in spec else 1)
    for _ in range(3):
        updates = {site: {"w": (-30 if site < 4 else 1) * (1 + 0.1 * torch.randn(8, 8))} for site in range(10)}
        assert server.aggregate(updates, start=0).value["w"].mean() == pytest.approx(1, abs=0.2)


@pytest.mark.parametrize(("faulty", "used_f"), [(0, 1), (1, 1), (4, 4)])
def test_a_given_f_is_a_floor_with_validation_data(faulty, used_f):
    fixed_rule = ADVISED["validated"].replace(", raise_f=true", "")
    updates = {site: (-30 if site < faulty else 1) * (1 + 0.1 * torch.randn(64)) for site in range(10)}
    result, expected = (
        byzflow.RobustServer(*arguments, server_loss=lambda step: (step - 2).square().mean())
        .aggregate(updates, start=0)
        .value
        for arguments in (("auto", 1), (fixed_rule, used_f))
    )
    assert torch.equal(result, expected)
    assert result.mean() > 0.5


def test_krum_never_lowers_the_fifth():
    updates = dict.fromkeys(range(6), torch.ones(3))
    with pytest.raises(RowsError, match=r"krum\(f=2\) needs 7 senders.*got 6"):
        byzflow.RobustServer("krum").aggregate(updates)
    with pytest.raises(TooFewClients, match=r"krum\(f=2\) needs 7"):
        run_strategy(Robust(FedAvg(), "krum"), make_grid(6))


def test_krum_keeps_training_when_a_sixth_member_raises_its_f():
    server = byzflow.RobustServer("krum")
    server.aggregate(dict.fromkeys(range(5), torch.ones(3)), start=0)
    attacked = dict.fromkeys(range(6), torch.ones(3)) | {0: torch.full((3,), -1e3), 1: torch.full((3,), -1e3)}
    assert server.aggregate(attacked, start=0).value.tolist() == [1, 1, 1]
    strategy = Robust(FedAvg(), "krum")
    for count in (5, 6):
        run_strategy(strategy, make_grid(count), rounds=1)
    assert (strategy.f, strategy.audit[-1].votes) == (2, 1)


def test_dropouts_hand_no_median_to_an_attacker():
    server = byzflow.RobustServer("median")
    server.aggregate(dict.fromkeys(range(5), torch.ones(3)), start=0)
    updates = dict.fromkeys(range(5)) | {0: torch.ones(3), 1: torch.full((3,), 1e6)}
    assert server.aggregate(updates, start=0).value.tolist() == [1, 1, 1]


def test_a_sample_gets_as_much_more_than_its_fifth_as_the_rule_allows():
    sample = Group(10, members=100)
    assert [choose_aggregator(spec, None, "server", sample).f for spec in ("auto", "krum", "bulyan")] == [4, 3, 2]


@pytest.mark.parametrize(
    ("stored", "spec", "is_auto", "expected"),
    [
        ("mean", "adaptive_mean(f=1)", True, True),
        ("arc(f=2) | caf(f=2)", "adaptive_mean(f=2, stretch=false)", True, True),
        ("arc(f=2) | caf(f=2)", "adaptive_mean(f=1)", True, False),
        ("trimmed_mean(f=0)", "trimmed_mean(f=1)", False, True),
        ("median", "median(f=1)", False, True),
        ("krum(f=1)", "adaptive_mean(f=1)", True, False),
        ("mean", "krum(f=1)", False, False),
    ],
)
def test_only_a_default_may_change_in_a_resumed_run(stored, spec, is_auto, expected):
    assert can_follow({"aggregator": stored}, spec, is_auto) == expected


def test_a_state_of_a_median_without_f_loads():
    state = byzflow.RobustServer("median", f=0).state_dict()
    server = byzflow.RobustServer("median")
    server.load_state_dict(state | {"tree": state["tree"].replace("median(f=0)", "median")})
    assert server.aggregate(dict.fromkeys(range(3), torch.ones(2)), start=0).value.tolist() == [1, 1]


def test_a_stored_server_that_named_no_aggregator_continues_with_auto():
    earlier = byzflow.RobustServer("arc | caf", f=1)
    earlier._session.arguments["aggregator"] = None
    resumed = byzflow.RobustServer(None, f=1)
    resumed.load_state_dict(earlier.state_dict())
    for server in resumed, pickle.loads(pickle.dumps(earlier)):
        assert repr(server) == repr(byzflow.RobustServer(f=1))
        assert server.aggregate(dict.fromkeys(range(3), torch.ones(2)), start=0).value.tolist() == [1, 1]


def test_a_pickled_server_takes_todays_rule_and_keeps_its_exclusions(monkeypatch, caplog):
    def make_updates():
        return {site: (-1 if site == 0 else 1) * (1 + 0.1 * torch.randn(50)) for site in range(5)}

    with monkeypatch.context() as patch:
        patch_auto_rule(patch, "server", "screened_mean(readmission=0.5, damp_drift=true)")
        server = byzflow.RobustServer(f=1)
        for _ in range(5):
            server.aggregate(make_updates(), start=0)
        stored = pickle.dumps(server)
    with caplog.at_level("INFO", "byzflow"):
        loaded = pickle.loads(pickle.dumps(pickle.loads(stored)))
    assert caplog.text.count(f"continues with {format_rule('server', 1)}") == 1
    assert list(loaded.aggregate(make_updates(), start=0).excluded) == [0]


def test_a_run_of_0_15_without_aggregation_keeps_its_model_and_exchange(tmp_path, caplog):
    shutil.copytree(STORED, tmp_path, dirs_exist_ok=True)
    stored = load_state(tmp_path / "run" / "federation.safetensors")
    assert (stored["aggregator"], stored["exchange"]) == ("mean", "gradients")
    for further_rounds, done in ((0, 3), (1, 4), (1, 5)):
        settings = ["federation.resume=true", "federation.rounds=5"]
        federation = build_federation(config.load(tmp_path / "run.toml", settings), "star")
        history = federation.train(further_rounds)
        assert (federation.aggregator, federation.exchange, len(history)) == (
            format_rule("fifth", 1),
            "gradients",
            done,
        )
        if not further_rounds:
            assert torch.equal(federation[0].get_parameters(), stored["nodes"][0]["vector"])
            caplog.clear()
    assert caplog.text.count("used mean, and continues with adaptive_mean(f=1") == 1


def test_a_worker_follows_a_server_that_still_exchanges_gradients():
    refusal = "server refuses node 0: federation.exchange is updates there, gradients here"
    assert list_earlier_reading(make_config({}), refusal) == ["federation.exchange=gradients"]
    for values in ({"aggregation.f": 1}, {"federation.exchange": "updates"}):
        assert list_earlier_reading(make_config(values), refusal) == []


def test_a_file_of_byzfl_without_attackers_keeps_f_at_zero(tmp_path):
    benchmark = {"nb_honest_clients": 10, "f": [0, 1]}
    file = {"benchmark_config": benchmark, "aggregator": [{"name": "TrMean"}], "attack": [{"name": "SignFlipping"}]}
    (tmp_path / "config.json").write_text(json.dumps(file))
    runs = read_plan(str(tmp_path / "config.json")).runs
    assert [Resolved(run.config, "star").aggregator.declared for run in runs] == [0, 1]


@pytest.mark.medium
def test_a_sweep_of_0_15_stays_visible_and_is_trained_again(tmp_path):
    shutil.copytree(STORED, tmp_path, dirs_exist_ok=True)
    file = tmp_path / "sweep.toml"
    report = invoke("report", file)
    assert "| trimmed_mean           | 0.84 | 0.85 |" in report
    assert "3 stored runs have earlier defaults" in report
    assert "6 runs, 3 done" in invoke("sweep", file, "--on", "thread:")
    assert "| trimmed_mean           | 0.84 |" not in invoke("report", file)
    named = ("--set", "aggregation.aggregator=trimmed_mean(f=0)", "--set", "nodes.byzantine=0")
    assert "| trimmed_mean(f=0)      | 0.84 |" in invoke("report", file, *named)
