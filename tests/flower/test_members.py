"""Which sites count as members when nodes leave, restart or never reply."""

from contextlib import nullcontext

import pytest
from flwr.app import Error, Message
from flwr.serverapp.strategy import FedAvg

from benchmarks.accuracy.sending_grid import SendingGrid
from byzflow import make_verdict
from byzflow.errors import FederationError
from byzflow_flower import LocalGrid, Robust
from byzflow_flower.robust.nodes.participants import Participants
from tests.flower.federation import make_client, make_grid, make_reply, measure_target_distance, run_strategy


class GridWithStaleIds(SendingGrid):
    """Also lists ids that do not reply, as a SuperLink does until their heartbeats expire."""

    def __init__(self, alive, stale=()):
        super().__init__(dict.fromkeys(alive, make_client()))
        self.stale = stale

    def get_node_ids(self):
        return [*super().get_node_ids(), *self.stale]

    def send_and_receive(self, messages, *, timeout=None):
        return super().send_and_receive(
            message for message in messages if message.metadata.dst_node_id not in self.stale
        )


SEVEN_NODES = range(1, 8)
HISTORIES = {  # the live and the stale ids of each round, exclude_nodes in the last one, and its f
    "never replied": ([([1, 2, 3], [4, 5, 6, 7]), ([1, 2, 3], [])], [], 1),
    "restarted": ([([1, 2, 3], []), ([1, 4, 5], [2, 3]), ([1, 4, 5], [])], [], 1),
    "restarted twice": ([([1, 2, 3], []), ([1, 4, 5], [2, 3]), ([1, 6, 7], [2, 3, 4, 5]), ([1, 6, 7], [])], [], 1),
    "left": ([(SEVEN_NODES, []), ([1, 2, 3], [])], [], 3),
    "left after others joined": ([([1, 2, 3], []), (SEVEN_NODES, []), ([5, 6, 7], [])], [], 3),
    "replaced by silent ids": ([(SEVEN_NODES, []), ([1, 2, 3], [8, 9]), ([1, 2, 3], [])], [], 3),
    "retired": ([(SEVEN_NODES, []), ([1, 2, 3], []), ([1, 2, 3], [])], [4, 5, 6, 7], 1),
    "unknown ids retire nobody": ([(SEVEN_NODES, []), ([1, 2, 3], [])], [8, 9], 3),
    "retired after a restart": ([(SEVEN_NODES, []), ([1, 2, 3, 4, 5, 8, 9], []), (range(1, 6), [])], [8, 9], 2),
}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("history", HISTORIES)
def test_f_follows_the_members_across_resumes(history, tmp_path):
    rounds, retired, f = HISTORIES[history]
    for number, ids in enumerate(rounds, 1):
        excluded = retired if number == len(rounds) else ()
        strategy = Robust(FedAvg(), server_loss=measure_target_distance, checkpoint=tmp_path, exclude_nodes=excluded)
        run_strategy(strategy, GridWithStaleIds(*ids), number)
    assert strategy.f == f


@pytest.mark.parametrize("options", [{"server_loss": measure_target_distance}, {"fraction": 0.3}])
def test_restarted_nodes_take_whole_steps(options):
    strategy = Robust(FedAvg(), "auto", **options)
    for ids in HISTORIES["restarted"][0]:
        run_strategy(strategy, GridWithStaleIds(*ids), 1)
    assert (strategy.f, strategy.audit[-1].votes) == (1, 0)


@pytest.mark.parametrize(("retired", "expected"), [([], 7), ([4], 6), ([4, 5, 6, 7], 3)])
def test_sites_can_be_retired_whose_ids_are_unknown(retired, expected):
    nodes = Participants(None)
    members = " ".join(f"{node}:0:0" for node in (-3, -2, -1, 1, 2, 3, 4))
    nodes.set_state({"connected": 7, "expected": 7, "ids": "1 2 3 4", "members": members})
    for _ in range(2):
        nodes.record_connected(frozenset([1, 2, 3]), retired)
    assert nodes.num_members == expected


def test_a_sample_is_charged_with_its_share_of_the_disconnected_nodes():
    strategy = Robust(FedAvg(), server_loss=measure_target_distance)
    run_strategy(strategy, make_grid(30), 1)
    strategy.fraction_train = 0.25
    run_strategy(strategy, make_grid(20), 1)
    assert strategy.f == 3  # of 5 asked and 2 disconnected


def make_failing_grid(code, failing):
    app = make_client(lambda message, arrays, metrics: Message(Error(code, "connection lost"), reply_to=message))
    return make_grid(7, dict.fromkeys(range(failing), app))


@pytest.mark.parametrize(("code", "failing"), [(2, 4), (2, 6), (4, 7), (5, 7)])
def test_dropouts_do_not_end_the_first_round(code, failing):
    strategy = Robust(FedAvg(), server_loss=measure_target_distance)
    with pytest.raises(FederationError, match=r"no round .* connection lost") if code == 2 else nullcontext():
        run_strategy(strategy, make_failing_grid(code, failing), 2)
    assert [len(audit.rejected) for audit in strategy.audit] == [failing, failing]


def test_errors_after_a_step_do_not_end_a_resumed_run(tmp_path):
    for rounds, grid in (1, make_grid(7)), (3, make_failing_grid(2, 6)):
        result = run_strategy(Robust(FedAvg(), "median", f=1, checkpoint=tmp_path), grid, rounds)
    assert measure_target_distance(result.arrays) < 3


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    "rounds",
    [
        [(range(15), range(15, 20)), (range(15), [])],  # they crash before their first reply
        [(range(15), []), (range(20), []), (range(5, 20), [])],  # they leave after others have joined
    ],
)
@pytest.mark.parametrize("share", [1.0, 0.7])
def test_dropouts_lower_no_f_of_a_fraction(rounds, share, tmp_path):
    for number, ids in enumerate(rounds, 1):
        strategy = Robust(FedAvg(share, fraction_evaluate=0.0), "trimmed_mean", f="auto", checkpoint=tmp_path)
        run_strategy(strategy, GridWithStaleIds(*ids), number)
    assert strategy.f == 4


def test_an_error_of_all_clients_ends_the_first_round():
    with pytest.raises(FederationError, match="7 of 7"):
        run_strategy(Robust(FedAvg(), server_loss=measure_target_distance), make_failing_grid(2, 7), 1)


def test_the_old_ids_of_attackers_shield_no_new_ones_in_a_sample():
    class FirstThree(FedAvg):
        def configure_train(self, *arguments):
            return sorted(super().configure_train(*arguments), key=lambda message: message.metadata.dst_node_id)[:3]

    strategy = Robust(FirstThree(), server_loss=measure_target_distance)
    for attackers, scale in ((1, 2), -100), ((3, 4), -8):
        app = make_client(
            lambda message, arrays, metrics, scale=scale: make_reply(
                message, {k: scale * v for k, v in arrays.items()}, metrics
            )
        )
        run_strategy(strategy, LocalGrid(dict.fromkeys(attackers, app) | dict.fromkeys([5, 6, 7], make_client())), 1)
        assert [strategy.audit[-1].weights[node] for node in attackers] == [0, 0]
        assert strategy.audit[-1].basis["is_outvoted"]


@pytest.mark.medium
@pytest.mark.parametrize(("later", "departed"), [((1, 2, 3, 4), (5,)), ((1, 2, 3, 4, 6), ()), (range(11, 16), ())])
def test_a_site_that_stays_away_after_a_restart_has_left_unless_a_new_id_replaces_it(later, departed, tmp_path):
    for rounds, nodes in enumerate([range(1, 6), later], 1):
        strategy = Robust(FedAvg(fraction_evaluate=0.0), checkpoint=tmp_path)
        run_strategy(strategy, LocalGrid(dict.fromkeys(nodes, make_client())), rounds)
    assert strategy.audit[-1].departed == departed
    assert ("it left before round 2" in str(make_verdict(strategy))) == bool(departed)
