"""What f peers cannot make a `GossipPeer` do, and f + 1 can. The other peers are scripted, on a virtual clock."""

import asyncio
import hashlib
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from byzflow.actors.mailbox import Message
from byzflow.aggregation.arrays import common_numbers
from byzflow.aggregation.monitor import neighbours as neighbour_monitor
from byzflow.aggregation.monitor.neighbours import LAGS
from byzflow.errors import FederationError, QuorumLost
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.operators import Exclusion
from byzflow.peers import loop_peer
from byzflow.peers.absences import Absences
from byzflow.peers.catch_up import compute_median_buffer, compute_median_model, find_run_progress
from byzflow.peers.compressing_peer import CompressingPeer
from byzflow.peers.first_model import choose_first_state
from byzflow.peers.links import Address
from byzflow.peers.loop_peer import DONE, FIRST, LEAVING, MIXED, TRAINED, LoopPeer
from byzflow.peers.mixer import MixOptions, Received, make_mixer
from byzflow.peers.module_state import ModuleState, State
from byzflow.peers.module_warnings import ModuleWarnings
from byzflow.peers.network.messages import Heard
from byzflow.peers.network.protocol import Contract
from byzflow.peers.network.tcp import _Connection
from byzflow.peers.notices import Notice, Notices
from byzflow.peers.peer_log import PeerLog
from byzflow.records.record import RoundRecord
from byzflow.registry.spec import parse
from tests.virtual_time import run_in_virtual_time

TIMEOUT_S = 100
NO_BUFFERS = torch.zeros(0, dtype=torch.float64)


@pytest.fixture(autouse=True)
def _use_virtual_time(monkeypatch):
    async def call_here(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", call_here)
    monkeypatch.setattr(loop_peer, "time", SimpleNamespace(monotonic=read_clock))


def read_clock():
    return asyncio.get_running_loop().time()


def make_state(*numbers):
    return State(torch.tensor(numbers, dtype=torch.float32), NO_BUFFERS)


def make_peer(count=5, f=1, connected=None, round=0, kind=LoopPeer):
    """Return node 0, whose model is zero."""
    addresses = {node: Address("127.0.0.1", 1 + node, "127.0.0.1") for node in range(count)}
    peer = kind(0, addresses, Contract("run", "", 1), make_state(0), f=f, timeout=TIMEOUT_S, keys=None)
    peer._round = round
    for node in range(1, count) if connected is None else connected:
        peer.network.lines[node] = SimpleNamespace(enqueue=lambda *frame: None, link=SimpleNamespace(_stage="prefix"))
    return peer


def send_offers(peer, *offers):
    """Let the nodes from 1 on each send a (type, round), with the model 1."""
    for node, (type, round) in enumerate(offers, 1):
        if type == LEAVING:
            peer._note_leaver(Message(type, None, node, round))
        else:
            peer._keep_offer(Message(type, make_state(1).list_vectors(), node, round))


def join_run(peer):
    return peer.join(ModuleState(nn.Linear(1, 1, bias=False)), "whole", last_start=0)


@pytest.mark.parametrize(("count", "f", "quorum"), [(2, 0, 1), (3, 1, 1), (4, 1, 2), (9, 1, 2), (5, 2, 2), (7, 2, 4)])
def test_the_quorum_is_2f_other_peers_unless_f_could_block_it(count, f, quorum):
    async def run():
        return make_peer(count, f).quorum

    assert run_in_virtual_time(run()) == quorum


@pytest.mark.parametrize(
    ("offers", "mixes", "seconds"),
    [
        ([(MIXED, 7), (FIRST, 0), (FIRST, 0), (FIRST, 0)], 0, 0),
        ([(MIXED, 9), (MIXED, 7), (FIRST, 0), (FIRST, 0)], 7, 0),
        ([(MIXED, 7), (FIRST, 0)], 0, TIMEOUT_S),
        ([(MIXED, 7), (MIXED, 7)], 7, 8),
    ],
)
def test_a_peer_joins_a_running_run_only_on_the_word_of_more_than_f(offers, mixes, seconds, caplog):
    async def run():
        peer = make_peer()
        send_offers(peer, *offers)
        await join_run(peer)
        return peer.finished_mixes, round(read_clock())

    caplog.set_level("INFO", "byzflow")
    assert run_in_virtual_time(run()) == (mixes, seconds)
    assert ("the run has begun" in caplog.text) == (mixes > 0)


def test_a_peer_gives_up_only_if_more_than_f_have_other_settings():
    async def run(differing):
        peer = make_peer(count=6)
        send_offers(peer, (FIRST, 0), (FIRST, 0))
        for node in differing:
            peer._on_mismatch(node, "f differs")
        try:
            await join_run(peer)
        finally:
            assert round(read_clock()) == (TIMEOUT_S if len(differing) == 1 else 8)

    run_in_virtual_time(run([3]))
    with pytest.raises(FederationError, match="differs from 2 peers"):
        run_in_virtual_time(run([3, 4]))


@pytest.mark.parametrize(
    ("offers", "outcome"),
    [
        ([(DONE, 1)], "mixes"),
        ([(DONE, 1), (DONE, 1)], "ends"),
        ([(LEAVING, 1)], "mixes"),
        ([(LEAVING, 1), (DONE, 1)], "ends"),
        ([(LEAVING, 1), (LEAVING, 1)], "ends late"),
        ([(MIXED, 1)], "mixes"),
        ([(MIXED, 1), (MIXED, 1)], "follows"),
        ([(TRAINED, 5)], "mixes"),
        ([(TRAINED, 2), (TRAINED, 2)], "follows late"),
    ],
)
def test_only_more_than_f_peers_end_the_run_or_leave_this_one_behind(offers, outcome, caplog):
    async def run():
        peer = make_peer(round=1)
        send_offers(peer, *offers, *[(TRAINED, 1)] * (4 - len(offers)))
        if await peer.exchange(make_state(2)):
            return "mixes"
        assert peer.state.parameters.item() == 1
        return "ends" if peer.is_over else "follows"

    assert run_in_virtual_time(run()) == outcome.removesuffix(" late")
    assert ("missed a round" in caplog.text) == outcome.endswith(" late")


@pytest.mark.parametrize(("connected", "seconds"), [([1], TIMEOUT_S), ([1, 2], 2 * TIMEOUT_S)])
def test_a_peer_waits_longer_for_a_quorum_that_is_connected(connected, seconds):
    async def run():
        peer = make_peer(connected=connected, round=1)
        send_offers(peer, (TRAINED, 1))
        with pytest.raises(QuorumLost, match="needs 2 other peers"):
            await peer.exchange(make_state(2))
        return round(read_clock())

    assert run_in_virtual_time(run()) == seconds


def test_a_peer_that_answers_only_after_two_timeouts_is_no_longer_awaited():
    async def run():
        peer = make_peer(count=4, round=1)
        waits = []
        for number in range(1, 4):
            began = read_clock()
            send_offers(peer, (TRAINED, number), (TRAINED, number))
            await peer.exchange(make_state(2))
            waits.append(round(read_clock() - began))
            await asyncio.sleep(1)
            peer._end_round(make_state(2))
            peer._keep_offer(Message(TRAINED, None, 3, number))
        return waits

    assert run_in_virtual_time(run()) == [TIMEOUT_S, TIMEOUT_S, 0]


def test_a_peer_keeps_two_offers_of_each_other_one_and_only_those_of_its_model():
    async def run():
        peer = make_peer(round=1)
        for number in (1, 2, 3):
            send_offers(peer, (TRAINED, number))
        assert list(peer._offers[1]) == [2, 3]
        values = [None, [*make_state(1)][:2], [*make_state(1, 1)][:2], [*make_state(1)], [NO_BUFFERS] * 2, "text"]
        return [peer._check_state(None, value) is None for value in values]

    assert run_in_virtual_time(run()) == [True, True, False, False, False, False]


@pytest.mark.parametrize(("claims", "progress"), [([9, 8], 0), ([9, 8, 3], 3), ([1, 9, 8, 3], 3)])
def test_f_peers_cannot_advance_the_round(claims, progress):
    assert find_run_progress(claims, f=2) == progress


@pytest.mark.parametrize(("claims", "median"), [([9, 9], 0), ([9, 9, 3], 3), ([9, 9, torch.nan], 0)])
def test_f_peers_cannot_move_a_median_for_which_the_others_are_missing(claims, median):
    claims = [torch.tensor([float(claim)]) for claim in claims]
    own = torch.zeros(1)
    assert compute_median_model(claims, own, 2).item() == median
    assert compute_median_buffer(own, claims, 2).item() == median
    assert common_numbers.compute_median_numbers(own, claims, 2).item() == median


def test_a_number_that_at_most_f_peers_change_stays():
    result = torch.full((3,), 5.0)
    common_numbers.restore_unchanged(result, torch.zeros(3), list(torch.ones(3, 3).triu()), f=2)
    assert result.tolist() == [0, 0, 5]


def receive_round(module, changes, missing=()):
    """Return a round in which each peer adds its row of `changes` to the parameters."""
    start = module.read()
    rows = start.parameters + torch.tensor(changes)
    trained = {node: start._replace(parameters=row) for node, row in enumerate(rows)}
    return Received(0, 1, start, trained, missing, ())


@pytest.mark.parametrize(("trainers", "is_kept"), [(1, True), (2, False)])
def test_an_array_that_at_most_f_peers_train_keeps_its_bits(trainers, is_kept):
    module = ModuleState(nn.Linear(1, 1))
    received = receive_round(module, [[1 + node / 9, 0.1 * (node < trainers)] for node in range(3)])
    mixed, _ = make_mixer(MixOptions(f=1), 3).mix(module, received)
    assert (mixed.parameters[1] == received.start.parameters[1]) == is_kept


@pytest.mark.parametrize(("present", "step"), [(2, 0), (3, 1)])
def test_f_equal_models_do_not_become_the_result(present, step):
    module = ModuleState(nn.Linear(1, 1, bias=False))
    received = receive_round(module, [[1.0]] * present, missing=tuple(range(present, 5)))
    mixed, _ = make_mixer(MixOptions("median", f=2), 5).mix(module, received)
    assert mixed.parameters == received.start.parameters + step


@pytest.mark.parametrize(
    ("weights", "biases", "is_named"), [(5, 2, True), (5, 3, False), (5, 0, False), (2, 2, False), (3, 1, True)]
)
def test_an_array_that_at_most_f_peers_train_is_named_if_more_train_others(weights, biases, is_named, caplog):
    model = nn.Linear(1, 1)
    module = ModuleState(model)
    received = receive_round(module, [[float(node < weights), float(node < biases)] for node in range(5)])
    ModuleWarnings(model, module).check_heads(received, 0, f=2, may_refuse=True)
    assert ("(bias)" in caplog.text) == bool(caplog.text) == is_named


@pytest.mark.parametrize(
    ("buffers", "expected"),
    [
        ([[0, 4, 9], [-1.9, 4, 8], [0, 6, 8]], [0, 4, 8]),
        ([[0, 4, 9], [-2, 4, 8], [0, 6, 8]], [0, 4, 9]),
        ([[8, 4, 0], [0, 4, 11], [-2, 4, 8]], [-2, 4, 8]),
    ],
)
def test_a_first_buffer_is_the_median_of_similar_ones_or_a_whole_one_that_is_not_among_the_f_farthest(
    buffers, expected
):
    model = nn.Linear(1, 1)
    model.register_buffer("table", torch.zeros(3))
    module = ModuleState(model)
    own, *others = (module.read()._replace(buffers=torch.tensor(row).double()) for row in buffers)
    assert choose_first_state(module, own, others, f=1).buffers.tolist() == expected


@pytest.mark.parametrize(
    ("cosines", "allowance"),
    [([-0.4], 3), ([-0.6], 1), ([0.9, -0.4], 3), ([-0.4, -0.8], 3), ([-0.6, 0], 1), ([-0.6, 0.1], 3)],
)
def test_a_returning_peer_may_catch_up_unless_it_has_turned_against_this_one(cosines, allowance):
    absences = Absences(f=2)
    for cosine in cosines:
        update = torch.tensor([cosine, (1 - cosine**2) ** 0.5])
        absences.compare_updates(torch.tensor([1.0, 0]), {4: update}, torch.zeros(2))
    for _ in range(3):
        absences.grant_allowances(range(4), missing=[4])
    absences.grant_allowances(range(5, 10), missing=[3])  # a round with 2f + 1 models loses nothing
    assert absences.grant_allowances(range(6), missing=[]) == {4: allowance}


@pytest.mark.parametrize(("kind", "finding"), [("suspects", "suspects"), ("excludes", "unusual")])
@pytest.mark.parametrize("count", [2, 3])
def test_a_peer_believes_an_accusation_from_more_than_f(kind, finding, count):
    notices = Notices(0, f=2)
    notices.received = dict.fromkeys(range(1, count + 1), Notice(**{kind: True}))
    assert (0 in (getattr(notices.add_findings(RoundRecord(0, 0.0, ())), finding) or {})) == (count > 2)


@pytest.mark.parametrize(("missing", "is_reported"), [((1, 2), False), ((1, 2, 3), True)])
def test_missing_peers_that_have_a_quorum_of_their_own_are_reported_once(missing, is_reported, caplog):
    log = PeerLog()
    for _ in range(2):
        log.check_partition(Received(0, 0, None, {}, missing, ()), quorum=2)
    assert (log.needs_attention, len(caplog.records)) == (is_reported, is_reported)


@pytest.mark.parametrize(("weight", "rounds", "warnings"), [(1, 2, 0), (1, 3, 1), (1, 5, 1), (1.1, 3, 0)])
def test_other_models_that_keep_getting_a_tenth_of_the_weight_are_reported_once(weight, rounds, warnings, caplog):
    log = PeerLog(checks_mixing=True)
    for _ in range(rounds):
        log.add_round(
            Received(0, 0, None, {0: None, 1: None}, (), ()), RoundRecord(0, 0.0, (), weights={0: 9, 1: weight})
        )
    assert caplog.text.count("mixing fails") == warnings


@pytest.mark.parametrize(("lengths", "rejected"), [([2, 2, 3], [0, 1, 2]), ([2, 2, 2, 3], [3])])
def test_without_a_model_the_length_of_a_vector_needs_more_than_f_senders(lengths, rejected):
    heard = Heard(dict(enumerate(map(torch.ones, lengths))), missing=(8, 9))
    assert list(NodeAggregator(parse("median", f=2), 2).aggregate(heard).rejected) == rejected


@pytest.mark.parametrize(("senders", "seconds"), [(0, 1.5 * TIMEOUT_S), (1, 0.5 * TIMEOUT_S), (2, 0)])
def test_an_attacker_waits_half_a_timeout_for_the_rest_of_the_honest_models(senders, seconds, caplog):
    async def run():
        peer = make_peer(round=1)
        send_offers(peer, *[(TRAINED, 1)] * senders)
        return list(await peer.wait_for_models([1, 2])), round(read_clock())

    assert run_in_virtual_time(run()) == ([1, 2][:senders], seconds)
    assert ("attacking without" in caplog.text) == (senders < 2)


@pytest.mark.parametrize(
    ("ratios", "trusted", "warnings"),
    [([2.1] * 4, (1,), 1), ([2.1] * 4, (2,), 0), ([2.1] * 2, None, 0), ([2.1, 2, 2.1, 2.1], None, 0)],
)
def test_a_peer_with_large_updates_in_each_of_the_first_three_rounds_is_named(ratios, trusted, warnings, caplog):
    log = PeerLog(advises_sizes=True)
    for number, ratio in enumerate(ratios):
        trained = {0: make_state(1), 1: make_state(1), 2: make_state(ratio)}
        log.add_round(
            Received(0, number, make_state(0), trained, (), ()), RoundRecord(number, 0.0, (), trusted=trusted)
        )
    assert caplog.text.count("the updates of node 2") == len(caplog.records) == warnings


@pytest.mark.parametrize(("trained", "is_idle"), [([0, 0, 0], True), ([0, 0], False), ([0, 0, 1, 0], False)])
def test_a_peer_that_does_not_train_for_three_rounds_says_so(trained, is_idle):
    notices = Notices(0, f=1)
    sent = [notices.update(RoundRecord(0, 0.0, ()), [1], has_trained) for has_trained in trained]
    assert sent[-1] == ({1: Notice(is_idle=True)} if is_idle else {})
    assert (0 in notices.add_findings(RoundRecord(0, 0.0, ())).unusual) == is_idle


@pytest.mark.parametrize(("has_equal_model", "lengths"), [(True, [64, 6]), (False, [64, 2, 6])])
def test_a_compressing_peer_sends_its_whole_model_only_to_one_that_lacks_it(has_equal_model, lengths):
    """A digest has 64 letters, a model 2 arrays, and a change 6."""

    async def run():
        peer = make_peer(count=2, f=0, kind=partial(CompressingPeer, bits=8))
        connection = peer.network.lines[1] = _Connection(SimpleNamespace(open=True))
        peer._on_connect(1)
        digest = hashlib.sha256(make_state(0 if has_equal_model else 1).parameters.numpy()).hexdigest()
        assert peer._check_state(None, digest) is None
        await peer._receive_offer(Message(FIRST, digest, 1, 0))
        assert bool(peer._offers[1]) == has_equal_model
        peer._end_round(peer.state)
        offer = await peer._publish_offer(loop_peer.Offer(TRAINED, make_state(1)))
        assert offer.state.parameters.item() == pytest.approx(1, abs=0.01)
        mixes, *sent = [connection.outbox.get_nowait().frame.body[-1] for _ in range(connection.outbox.qsize())]
        assert mixes == 0
        assert peer._check_state(None, sent[-1]) is None
        assert peer._check_state(None, sent[-1][1:]) is not None
        return list(map(len, sent))

    assert run_in_virtual_time(run()) == lengths


@pytest.mark.parametrize(("distance", "rounds", "standing"), [(6, 3, "lags"), (6.1, 3, "suspect"), (6.1, 2, "unusual")])
def test_a_neighbour_is_suspect_after_three_exclusions_beyond_three_own_steps(distance, rounds, standing, monkeypatch):
    exclusions = {1: Exclusion("reason", is_strong=True, agreement=-1.0)}
    monkeypatch.setattr(neighbour_monitor, "list_exclusions", lambda _, __, nodes: {n: exclusions[n] for n in nodes})
    aggregator = NodeAggregator(parse("screened_mean", f=1), 1, "own")
    aggregator.state[neighbour_monitor.EXCLUDED_ROUNDS] = {1: rounds}
    aggregator.measure_lag({1: torch.tensor([float(distance)])}, torch.tensor([2.0]), torch.zeros(1))
    findings = aggregator.receiver.judge_nodes([1])
    assert (1 in findings.suspects, findings.unusual.get(1) == LAGS) == (standing == "suspect", standing == "lags")
