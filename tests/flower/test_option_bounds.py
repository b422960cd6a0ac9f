"""The options of `Robust` and the keys of a run-config: the last value that each accepts, and the first beyond."""

from contextlib import nullcontext
from math import inf
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord
from flwr.serverapp.strategy import FedAvg

from byzflow.checkpoints.history_file import MAX_HELD_ROUNDS, HistoryFile
from byzflow.errors import ArgumentError, ByzflowError, CheckpointError, FederationError, SpecError, TooFewClients
from byzflow.registry.spec import parse
from byzflow_flower import ClientLoss, Robust, internals
from byzflow_flower.robust.nodes.participants import Participants
from byzflow_flower.robust.nodes.round_settings import RoundSettings
from byzflow_flower.robust.nodes.sizes import NodeSizes, ReportedSizes, mention_unequal_sizes
from byzflow_flower.robust.run_config import read_options
from byzflow_flower.robust.stored.stored_metrics import StoredMetrics
from byzflow_flower.robust.waits import waiting
from byzflow_flower.robust.waits.grace import Grace
from byzflow_flower.robust.waits.waiting import Sampling
from byzflow_flower.robust.wrapped import privacy
from byzflow_flower.robust.wrapped.privacy import ServerNoise
from tests.flower.federation import make_grid, make_initial_model, run_strategy, to_record
from tests.flower.private_strategies import PRIVATE_AGGREGATOR, wrap_with_dp_clipping

MEDIAN = {"aggregator": "median", "f": 1}


def make_robust(**options):
    return Robust(FedAvg(fraction_evaluate=0.0), **options)


@pytest.mark.parametrize(
    ("accepted", "change", "reason"),
    [
        ({"f": 0, "aggregator": "mean"}, {"f": -1}, "f must be an integer >= 0 or"),
        (MEDIAN, {"f": True}, "f must be an integer >= 0 or"),
        *(({"fraction": 0.49}, {"fraction": value}, "fraction must") for value in (0.5, -0.1, False, "0.2")),
        *(({"f": 1, "aggregator": "auto", "examples_cap": 1}, {"examples_cap": x}, "cap must") for x in (0, inf, "1")),
        (MEDIAN | {"exclude_after": 1}, {"exclude_after": 0}, "exclude_after must"),
        (MEDIAN | {"exclude_after": 1}, {"aggregator": "mean", "f": 0}, "exclude_after needs f"),
        (MEDIAN, {"aggregator": "fltrust"}, "pass server_update"),
        ({"strategy_metrics": "median"}, {"strategy_metrics": "raw"}, "strategy_metrics must"),
        ({"exclude_nodes": [1]}, {"exclude_nodes": [True]}, "numeric node ids"),
        ({"audit": False}, {"audit_file": "audit.jsonl"}, "need the audit"),
        ({"checkpoint": "run", "keep_checkpoints": True}, {"keep_checkpoints": 1}, "True or False"),
        ({"checkpoint": "run", "keep_checkpoints": True}, {"checkpoint": None}, "needs the folder"),
        ({"trained": ["0"]}, {"trained": [0]}, "trained must"),
        *(({"hung_timeouts": 1}, {"hung_timeouts": value}, "hung_timeouts must") for value in (0, True, 1.0)),
        ({"server_loss": ClientLoss([1])}, {"aggregator": "vetted_mean"}, "ClientLoss needs f"),
        ({"server_loss": ClientLoss([1]), "f": 1}, {"aggregator": "loss_selection"}, "also protects without"),
        ({"server_loss": ClientLoss([1]), "exclude_nodes": [2]}, {"exclude_nodes": [1]}, "in ClientLoss and in"),
        ({"server_loss": len, "aggregator": "vetted_mean"}, {"server_loss": None}, "server_loss"),
    ],
)
def test_one_change_makes_valid_options_invalid(accepted, change, reason, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    make_robust(**accepted)
    with pytest.raises((SpecError, ArgumentError), match=reason):
        make_robust(**accepted | change)


@pytest.mark.parametrize(
    "change", [{"nodes": []}, {"metric": ""}, {"metric": 1}, {"timeout": 0}, {"timeout": inf}, {"timeout": "1"}]
)
def test_client_loss_needs_nodes_a_metric_and_a_duration(change):
    assert ClientLoss([1], timeout=0.1).timeout == 0.1
    with pytest.raises((SpecError, ArgumentError), match=next(iter(change))[:4]):
        ClientLoss(**{"nodes": [1]} | change)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"server_loss": ClientLoss([1]), "f": 1}, "without noise"),
        ({"server_loss": len}, "server_loss"),
        ({"aggregator": "vetted_mean", "server_loss": len}, "server_loss"),
    ],
)
def test_noise_allows_no_validation(options, reason):
    with pytest.raises(SpecError, match=reason):
        Robust(wrap_with_dp_clipping("ServerSideFixed", FedAvg()), **options)


def test_a_checkpoint_without_an_accountant_does_not_resume_a_private_run():
    with pytest.raises(CheckpointError, match="no privacy accountant"):
        ServerNoise(SimpleNamespace(accountant=object())).restore_accountant(None, "file")


def test_arguments_of_another_kind_are_named():
    with pytest.raises(ArgumentError, match="the class FedAvg"):
        Robust(FedAvg)
    with pytest.raises(ArgumentError, match="run_config, got list"):
        Robust.from_run_config(FedAvg(), [])
    assert not hasattr(object.__new__(Robust), "fraction_train")
    inner = FedAvg()
    inner.__own__ = None
    assert not hasattr(Robust(inner), "__own__")


@pytest.mark.parametrize(
    ("key", "accepted", "refused"),
    [
        ("robust-node-names", "1:a, 2:b", "1:a, 1:b"),
        ("robust-hung-timeouts", 1, 0),
        ("robust-hung-timeouts", "none", "never"),
        ("robust-client-loss-metric", "", "loss"),
        ("robust-grace", 1, True),
    ],
)
def test_a_wrong_value_in_a_run_config_names_its_key(key, accepted, refused):
    read_options({key: accepted})
    with pytest.raises(SpecError, match=key):
        read_options({key: refused})


class OwnStep(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


def return_nan(model):
    return to_record({name: array.numpy() * np.nan for name, array in model.items()})


@pytest.mark.parametrize(
    ("make_strategy", "reason"),
    [
        (lambda: make_robust(differences="*"), "treats the average of the replies as weights"),
        (lambda: Robust(OwnStep(), differences="head.*"), "names none of the arrays"),
        (lambda: make_robust(tied={"head": "layer.bias"}), "tied names 'head'"),
        (lambda: make_robust(aggregator="fltrust", f=1, server_update=dict), "not an ArrayRecord"),
        (lambda: make_robust(aggregator="fltrust", f=1, server_update=return_nan), "cannot be used"),
        (lambda: make_robust(server_loss=ClientLoss([1])), "node 1 of ClientLoss is not"),
        (lambda: make_robust(server_loss=ClientLoss([100])), "needs the metric 'eval_loss'"),
    ],
)
def test_an_option_that_does_not_fit_the_run_ends_its_first_round(make_strategy, reason):
    with pytest.raises((SpecError, FederationError), match=reason):
        run_strategy(make_strategy(), make_grid(3), rounds=1)


def test_a_stored_state_must_fit_the_model():
    strategy = make_robust(aggregator="centered_clipping(tau=1)", f=1)
    strategy.state = {"center": {"layer.bias": np.zeros(5)}}
    with pytest.raises(FederationError, match="another model"):
        run_strategy(strategy, make_grid(3), rounds=1)


def test_a_checkpoint_needs_its_own_start_and_as_many_rounds(tmp_path):
    with pytest.raises(FederationError, match="outermost"):
        make_robust(checkpoint=tmp_path).configure_train(1, ArrayRecord(), ConfigRecord(), make_grid(3))
    (tmp_path / "flower.safetensors.kept").mkdir()
    (tmp_path / "flower.safetensors.kept" / "000009.safetensors").touch()
    for _ in range(2):
        run_strategy(make_robust(checkpoint=tmp_path, **MEDIAN), make_grid(3), rounds=2)
    assert not (tmp_path / "flower.safetensors.kept").exists()
    with pytest.raises(FederationError, match="holds 2 rounds"):
        run_strategy(make_robust(checkpoint=tmp_path, **MEDIAN), make_grid(3), rounds=1)


def test_a_checkpoint_holds_the_metrics_of_at_most_50_rounds(tmp_path):
    metrics = StoredMetrics(HistoryFile(tmp_path / "run"))
    for number in range(MAX_HELD_ROUNDS):
        metrics.add("train", number, {"loss": number})
    assert list(metrics.store()) == ["metrics"]
    metrics.add("train", MAX_HELD_ROUNDS, {"loss": 0})
    stored = metrics.store()
    assert "loss" not in stored["metrics"]
    loaded = StoredMetrics(HistoryFile(tmp_path / "run"))
    loaded.load(stored)
    assert loaded.get("train", 7)["loss"] == 7


@pytest.mark.parametrize(("minimum", "is_warned"), [(3, False), (4, True)])
def test_a_minimum_that_f_departures_would_break_is_warned_of(minimum, is_warned, caplog):
    strategy = Robust(FedAvg(min_available_nodes=minimum), "median", f=2)
    strategy.configure_train(1, make_initial_model(), ConfigRecord(), make_grid(5))
    assert ("only 3 of the 5 nodes are sure" in caplog.text) == is_warned


@pytest.mark.parametrize(("clients", "advice"), [(6, "set f=2,"), (5, "set f=2,"), (4, "set f=1,")])
def test_too_few_clients_get_the_largest_f_that_they_support(clients, advice):
    with pytest.raises(TooFewClients, match=advice):
        RoundSettings("median", 3).check_enough_clients(clients, clients, 1, Sampling.of_training(FedAvg()))


def test_the_default_fraction_is_a_fifth():
    assert RoundSettings("median", "auto").fraction == 0.2


@pytest.mark.parametrize(
    ("step", "asked", "spec", "f", "needed"),
    [
        ("train", 20, "median", 2, 18),
        ("train", 11, "median", 4, 9),
        ("train", 21, "median", 6, 16),
        ("train", 12, "bulyan", 2, 11),
        ("evaluate", 12, "bulyan", 2, 10),
    ],
)
def test_grace_leaves_behind_at_most_f_a_fifth_and_what_the_rule_can_spare(step, asked, spec, f, needed):
    grace = Grace(1.0)
    grace.grid = object()
    grace.begin_step(step, asked, parse(spec, f=f), f, ())
    assert grace._needed == needed


@pytest.mark.parametrize(("claims", "warnings"), [([20, 5], 0), ([21], 1), ([4], 1), ([21] * 6, 5)])
def test_a_size_that_more_than_doubles_or_halves_is_warned_of_for_five_nodes(claims, warnings, caplog):
    sizes = ReportedSizes(parse("mean"), 0)
    for node, claim in enumerate(claims):
        for examples in (10, claim, claim):
            sizes.record_claim(node, examples)
    assert caplog.text.count("keeps its first number") == warnings


@pytest.mark.parametrize(
    ("connected", "is_resumed", "is_valid"),
    [([1, 2, 3], False, False), ([1, 2, 3, 4], True, True), ([1, 3, 4], True, False)],
)
def test_only_a_resumed_run_starts_with_undeclared_nodes_and_with_half_at_most(connected, is_resumed, is_valid, caplog):
    sizes = NodeSizes({1: 10, 2: 10}, parse("mean"), 0)
    if is_valid:
        sizes.check_nodes(connected, 2, 0, is_resumed)
        assert "new nodes 3, 4" in caplog.text
    else:
        with pytest.raises(FederationError, match="lacks the connected nodes 3"):
            sizes.check_nodes(connected, 2, 0, is_resumed)


@pytest.mark.parametrize(("spec", "is_mentioned"), [("median", True), ("fltrust", False)])
def test_sizes_are_advised_only_to_a_rule_that_takes_them(spec, is_mentioned, caplog):
    mention_unequal_sizes([1, 10, 100], parse(spec, f=1), 1)
    assert ("pass sizes=" in caplog.text) == is_mentioned


def test_only_a_pool_on_ray_is_refused_in_a_simulation():
    simulation = type("InMemoryGrid", (), {})()
    ray, process = (SimpleNamespace(list_schemes=[scheme].copy) for scheme in ("ray", "process"))
    for pool, grid in ((None, simulation), (process, simulation), (ray, None)):
        waiting.check_pool_fits(pool, grid)
    with pytest.raises(SpecError, match="owns all CPUs"):
        waiting.check_pool_fits(ray, simulation)


@pytest.mark.parametrize(("last_arrival", "seconds"), [(0, 5), (10, 15), (999, 120)])
def test_the_first_round_waits_for_five_quiet_seconds_and_two_minutes_at_most(last_arrival, seconds, node_wait_clock):
    node_wait_clock.now = 1000
    waiting.wait_for_last_node(lambda: range(1 + int(min(node_wait_clock.now - 1000, last_arrival))), object())
    assert node_wait_clock.now == 1000 + seconds


@pytest.mark.parametrize(("minimum", "is_refused"), [(3, False), (4, True)])
def test_a_minimum_beyond_the_nodes_of_a_simulation_is_refused(minimum, is_refused):
    sampling = waiting.Sampling(FedAvg(min_available_nodes=minimum), "train", "nodes")
    with pytest.raises(FederationError, match="3 nodes exist") if is_refused else nullcontext():
        sampling.wait_for_nodes(lambda: range(3), make_grid(3), count_needed=lambda sampled, connected: 5)


@pytest.mark.parametrize(
    ("asked", "listed", "members", "most", "expected", "largest"),
    [(4, 8, 8, 9, 4, 4), (4, 8, 12, 9, 6, 7), (4, 8, 12, 5, 5, 5), (8, 8, 10, 99, 10, 10)],
)
def test_a_sample_counts_as_if_no_member_had_left(asked, listed, members, most, expected, largest):
    nodes = Participants(None)
    nodes.requests = [SimpleNamespace(metadata=SimpleNamespace(dst_node_id=node)) for node in range(asked)]
    nodes.connected, nodes.num_members, nodes.max_sampled = frozenset(range(listed)), members, most
    assert (nodes.count_expected(()), nodes.count_without_dropouts(())) == (expected, largest)
    assert nodes.count_without_dropouts([0]) == largest - 1


def test_a_flower_without_a_needed_name_is_refused_at_once(monkeypatch):
    monkeypatch.setattr(internals, "check_private_names", Mock(side_effect=ByzflowError("upgrade byzflow")))
    with pytest.raises(ByzflowError, match="upgrade byzflow"):
        make_robust()


def test_enough_clients_must_also_fit_the_other_parameters_of_the_rule():
    RoundSettings("multi_krum(m=5)", 1).check_enough_clients(6, 6, 1, Sampling.of_training(FedAvg()))
    with pytest.raises(SpecError, match="averages 5 updates"):
        RoundSettings("multi_krum(m=5)", 1).check_enough_clients(5, 5, 1, Sampling.of_training(FedAvg()))


def test_the_noise_is_the_multiplier_times_the_clipping_norm_over_the_sampled_clients(monkeypatch):
    monkeypatch.setattr(privacy, "draw_system_normals", np.ones)
    noise = ServerNoise(SimpleNamespace(noise_multiplier=3, clipping_norm=2, num_sampled_clients=8))
    assert noise._add_noise(to_record({"a": np.ones(1)}))["a"].numpy() == 1.75


def test_a_private_run_says_what_its_noise_does_not_cover(caplog):
    wrapper = wrap_with_dp_clipping("ServerSideFixed", FedAvg())
    wrapper.accountant = object()
    assert privacy.find_server_noise(wrapper, parse(PRIVATE_AGGREGATOR), ()).wrapper is wrapper
    assert "covers the model alone" in caplog.text
    assert "by up to 1 / 20" in caplog.text
