"""Registrations and messages that a node accepts from its peers, and the nearest ones that it refuses."""

import asyncio
from types import SimpleNamespace

import pytest
import torch

from byzflow.actors.mailbox import Message
from byzflow.errors import ActorError, FederationError, LinkClosed, MailboxFull, NotANeighbour, WireError
from byzflow.peers import compression
from byzflow.peers.compressing_peer import _Bases, _decode_offer
from byzflow.peers.module_contract import ModuleContract
from byzflow.peers.module_state import NameHashes, State
from byzflow.peers.network import description_frames, protocol, tcp
from byzflow.peers.network.description_frames import PENDING
from byzflow.peers.network.latest import LatestInbox
from byzflow.peers.network.local import MAX_TYPES_PER_SENDER, LocalNetwork, NodeMailbox
from byzflow.peers.network.protocol import MAX_ROUND, Contract
from byzflow.peers.notices import check_notice, check_plan
from byzflow.topology.graph import Topology
from byzflow.transport.link import Frame
from tests.transport.recorded_links import encode_bytes, feed_bytes, make_link
from tests.virtual_time import run_in_virtual_time

CONTRACT = Contract("run", "schema", 3, terms={"f": 1})
LINE = Topology((0, 1, 2), ((0, 1), (1, 2)))
VECTOR = torch.ones(3)


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ([True, "run", "schema", {"f": 1}], "malformed"),
        ([1, "run", "schema", {"f": [1]}], "malformed"),
        ([1, "other", "schema", {"f": 1}], "not 'other'"),
        ([1, "run", "other", {"f": 1}], "models differ"),
        ([1, "run", "schema", {"f": 2}], "f is 2 there"),
        ([1, "run", "schema", {}], "f is not set there"),
        ([1, "run", "schema", {"f": 1, "g": 1}], "not set here"),
        ([1.0, "run", "schema", {"f": 1}], "must be a registration"),
    ],
)
def test_a_registration_must_match_in_each_part(body, reason):
    assert CONTRACT.check_registration(CONTRACT.make_registration(1)) == 1
    with pytest.raises(ActorError, match=reason):
        CONTRACT.check_registration(Frame("register", 1, body))


@pytest.mark.parametrize(
    ("hashes", "outcome"),
    [("a b c", ""), ("x y z", ""), ("a  ", "error"), ("a y c", "warning"), ("a y z", "error"), (" y z", "error")],
)
def test_equal_layers_in_another_order_are_refused(hashes, outcome, caplog):
    ours, theirs = (ModuleContract("run", "", 3, name_hashes=NameHashes(*x.split(" "))) for x in ("a b c", hashes))
    if outcome == "error":
        with pytest.raises(ActorError, match="order of the shared layers"):
            ours.check_registration(theirs.make_registration(1))
    else:
        assert [ours.check_registration(theirs.make_registration(1)) for _ in range(2)] == [1, 1]
    assert len(caplog.records) == (outcome == "warning")


@pytest.mark.parametrize(
    ("run", "schema", "round"),
    [("other", "schema", 0), ("run", "other", 0), *(("run", "schema", x) for x in (-1, MAX_ROUND, True, 1.0))],
)
def test_a_message_belongs_to_this_run_and_to_a_round(run, schema, round):
    for valid in (0, MAX_ROUND - 1, None):
        assert CONTRACT.parse_message(CONTRACT.message("type", None, valid, 0))[2] == valid
    with pytest.raises(WireError, match=r"another run|invalid round"):
        CONTRACT.parse_message(Frame("message", 1, [run, schema, "type", round, 0, None]))


def test_no_received_tensor_records_gradients():
    _, (tensor,), *_ = CONTRACT.parse_message(CONTRACT.message("type", [torch.ones(3, requires_grad=True)], 0, 0))
    assert not tensor.requires_grad


@pytest.mark.parametrize(
    ("check", "accepted", "refused"),
    [
        (protocol.check_vector, [None, VECTOR], [[1.0] * 3, torch.ones(4), VECTOR[None], VECTOR.double()]),
        (protocol.check_digest, ["0f" * 32], [None, "0f" * 31, "0f" * 33, "0g" * 32, ["0"] * 64]),
        (protocol.check_no_value, [None], [0]),
        (
            protocol.check_state,
            [[0, VECTOR, None], [1, VECTOR, VECTOR]],
            [[-1, VECTOR, None], [0, VECTOR[1:], None], [0, VECTOR, VECTOR[1:]], [0, None, None]],
        ),
        (description_frames.check_bytes, [VECTOR.byte()], [b"bytes", VECTOR, VECTOR.byte()[None]]),
        (check_notice, [[True, False, True]], [[True, False], [1, 0, 1]]),
        (check_plan, [1, MAX_ROUND - 1], [0, MAX_ROUND, True, 1.0]),
    ],
)
def test_each_type_of_message_has_one_form_of_value(check, accepted, refused):
    assert [check(CONTRACT, value) for value in accepted] == [None] * len(accepted)
    assert all(check(CONTRACT, value) for value in refused)


@pytest.mark.parametrize("frame", [Frame("other", 1, VECTOR.byte()), Frame("description", 1, VECTOR)])
def test_a_description_is_a_frame_of_bytes(frame):
    assert description_frames.read_description(Frame("description", 1, VECTOR.byte())) == b"\1\1\1"
    with pytest.raises(LinkClosed, match="description"):
        description_frames.read_description(frame)


OWN = State(torch.zeros(129), torch.zeros(3, dtype=torch.float64), torch.zeros(2, dtype=torch.int64))


def make_change(*lengths):
    return [torch.zeros(size, dtype=dtype) for size, dtype in zip(lengths, compression.CHANGE_DTYPES, strict=True)]


@pytest.mark.parametrize(
    ("value", "is_valid"),
    [
        (make_change(256, 2, 0, 0, 0, 0), True),
        (make_change(128, 2, 3, 3, 0, 2), True),
        (make_change(0, 0, 0, 3, 2, 2), True),
        (make_change(257, 2, 0, 0, 0, 0), False),
        (make_change(256, 1, 0, 0, 0, 0), False),
        (make_change(256, 2, 4, 4, 0, 0), False),
        (make_change(256, 2, 1, 2, 0, 0), False),
        (make_change(256, 2, 0, 2, 0, 0), False),
        (make_change(256, 2, 0, 0, 3, 3), False),
        (make_change((256, 1), 2, 0, 0, 0, 0), False),
        ([part.float() for part in make_change(256, 2, 0, 0, 0, 0)], False),
        ([None] * 6, False),
        (None, False),
    ],
)
def test_a_compressed_change_has_the_sizes_of_the_own_model(value, is_valid):
    assert compression.is_change(value, OWN) == is_valid


@pytest.mark.parametrize(("place", "base", "reason"), [(-1, OWN, "lacks"), (3, OWN, "lacks"), (0, None, "not arrived")])
def test_a_change_needs_its_base_and_the_places_of_its_buffers(place, base, reason):
    change = make_change(256, 2, 2, 2, 0, 0)
    change[2][1] = 2
    change[3] += 1
    assert _decode_offer(Message("trained", change), _Bases(OWN)).buffers.tolist() == [1, 0, 1]
    change[2][0] = place
    with pytest.raises(WireError, match=reason):
        _decode_offer(Message("trained", change), _Bases(base))


def test_a_sender_has_at_most_32_types_of_messages_waiting():
    for deliver in (NodeMailbox().deliver, LatestInbox(1).put):
        assert all(deliver(Message(str(type), 1, "a", 0)) for type in range(MAX_TYPES_PER_SENDER))
        assert not deliver(Message("another", 1, "a", 0))
        assert deliver(Message("0", 1, "a", 1))
        assert deliver(Message("another", 1, "b", 0))


def test_a_mailbox_takes_one_message_of_this_round_and_of_the_next_two():
    mailbox = NodeMailbox()
    mailbox.begin_round(5)
    assert [round for round in range(9) if mailbox.accepts_round(round)] == [5, 6, 7]
    assert [round for round in [*range(9), 5] if mailbox.deliver(Message("type", 1, "a", round))] == [5, 6, 7]


def make_network(me=1, **options):
    return tcp.TcpNetwork(me, LINE, CONTRACT, {"model": protocol.check_vector}, **options)


async def connect_peer(network, node, *frames, name="peer"):
    """Return the link on which `node` has registered and sent these frames, and the task that serves it."""
    link, _ = make_link()
    link.peer = name
    serving = asyncio.create_task(network._accept_connection(link))
    serving.add_done_callback(lambda task: task.cancelled() or task.exception())
    for sequence, frame in enumerate([CONTRACT.make_registration(node), *frames]):
        feed_bytes(link, encode_bytes(frame, sequence))
    await asyncio.sleep(1)
    return link, serving


@pytest.mark.parametrize(
    ("node", "name", "reason"),
    [(1, "own", "unknown node 1"), (3, "stranger", "unknown node 3"), (0, "third", "not that of node 0")],
)
def test_a_peer_registers_only_as_the_other_node_of_its_key(node, name, reason):
    async def run():
        network = make_network(names={"first": 0, "own": 1, "third": 2, "stranger": 3})
        network.hub.keys = "folder"
        await connect_peer(network, 2, name="third")
        _, serving = await connect_peer(network, node, name=name)
        assert network.linked == (2,)
        await serving

    with pytest.raises(ActorError, match=reason):
        run_in_virtual_time(run())


def test_a_second_registration_does_not_replace_a_living_connection():
    async def run():
        network = make_network()
        first, _ = await connect_peer(network, 0)
        _, serving = await connect_peer(network, 0)
        assert serving.done()
        assert network.lines[0].link is first
        network.disconnect(0, "a reason")
        assert not first.open

    run_in_virtual_time(run())


@pytest.mark.parametrize(
    ("node", "message", "reason"),
    [
        (1, ("model", VECTOR, 0, 0), ""),
        (1, ("other", VECTOR, 0, 0), "not accepted"),
        (1, ("model", VECTOR, None, 0), "of no round"),
        (2, ("model", VECTOR, 0, 0), "not a neighbour"),
        (1, ("model", VECTOR, 2, 1), "another version"),
        (1, ("model", VECTOR, 3, 1), "too far ahead"),
        (1, ("model", VECTOR[1:], 0, 0), "another length"),
    ],
)
def test_a_refused_message_is_counted_with_its_reason(node, message, reason):
    async def run():
        network = make_network(0)
        await connect_peer(network, node, CONTRACT.message(*message))
        return network

    network = run_in_virtual_time(run())
    assert (network.traffic.delivered, network.traffic.refused) == ((0, 1) if reason else (1, 0))
    assert reason in str(network.mailbox(0).refused)
    assert bool(network.refused) == (reason not in ("", "too far ahead"))


@pytest.mark.parametrize(("count", "is_open"), [(99, True), (100, False)])
def test_a_peer_is_cut_off_at_its_hundredth_refused_message(count, is_open):
    async def run():
        link, _ = await connect_peer(make_network(), 0, *[Frame("other", 1)] * count)
        return link.open

    assert run_in_virtual_time(run()) == is_open


def test_a_peer_that_reads_nothing_is_cut_off_when_its_outbox_is_full():
    async def run():
        network = make_network()
        link, serving = await connect_peer(network, 0)
        link.pause_writing()
        for round in range(1 + tcp.MAX_OUTBOX_MESSAGES):  # the first one has left the outbox
            network.post([0], "model", VECTOR, round)
            await asyncio.sleep(0)
        with pytest.raises(MailboxFull):
            await network.wait_for_room(1, 0, timeout=0.1)
        assert link.open
        network.post([0], "model", VECTOR, 9)
        await asyncio.wait_for(serving, 1)

    with pytest.raises(LinkClosed, match="does not read"):
        run_in_virtual_time(run())


def test_an_outbox_is_full_at_its_limit_of_bytes():
    connection = tcp._Connection(SimpleNamespace(open=True))
    connection.enqueue(Frame("a", 1, VECTOR))
    assert connection.is_full(connection.queued_bytes)
    assert not connection.is_full(connection.queued_bytes + 1)


def test_a_node_reaches_only_its_own_mailbox_and_its_neighbours():
    with pytest.raises(FederationError, match="not of 1"):
        make_network(0).mailbox(1)
    with pytest.raises(NotANeighbour):
        make_network(0).post([2], "model", VECTOR, 0)
    with pytest.raises(NotANeighbour):
        run_in_virtual_time(LocalNetwork(LINE).send(0, [2], "model", VECTOR, 0))
    with pytest.raises(FederationError, match="unknown node 3"):
        LocalNetwork(LINE).supervise("stop", None, [3])


@pytest.mark.parametrize(("name", "is_linked"), [("first", True), ("third", False)])
def test_a_node_that_dials_accepts_only_the_key_of_the_node_that_it_wants(name, is_linked):
    async def run():
        network = make_network(names={"first": 0, "third": 2})
        link, _ = make_link()
        link.peer = name
        feed_bytes(link, encode_bytes(Frame("registered", 1, 0), 0))
        network.hub = SimpleNamespace(keys="folder", keep=lambda url, serve, *rest, **options: serve(link))
        with pytest.raises(LinkClosed, match="silent" if is_linked else "but third answers"):
            await network._stay_connected(0, "url")

    run_in_virtual_time(run())


@pytest.mark.parametrize("f", [1, 2])
def test_only_a_silent_sender_uses_up_its_deadline(f):
    """One sender is prompt, one takes 4 s, and one is silent."""

    async def run():
        mailbox = NodeMailbox()
        loop = asyncio.get_running_loop()
        waits = []
        for number in range(4):
            mailbox.begin_round(number)
            mailbox.deliver(Message("type", 1, "a", number))
            loop.call_later(4, mailbox.deliver, Message("type", 1, "b", number))
            began = loop.time()
            await mailbox.collect("type", number, "abc", quorum=1, deadline=10, f=f)
            waits.append(round(loop.time() - began))
        return waits

    assert run_in_virtual_time(run()) == [10, 4, 4, 4]


def test_an_asynchronous_inbox_keeps_a_value_for_as_many_collections_as_it_may_be_stale():
    inbox = LatestInbox(staleness=1)
    inbox.put(Message("type", 1, "a", 7))
    assert (inbox.new_senders, inbox.claimed_rounds) == ({"a"}, {"a": 7})
    heard = [inbox.collect("type", "ab") for _ in range(3)]
    assert [(list(one.values), one.ages, set(one.lost)) for one in heard] == [
        (["a"], {}, {"b"}),
        (["a"], {"a": 1}, {"b"}),
        ([], {}, set()),
    ]
    assert not inbox.new_senders


@pytest.mark.parametrize(
    ("name", "value", "remedy"),
    [
        ("f", 2, "same file and data"),
        ("data.classes", 2, "set it in the file"),
        ("data.description", "x", "start them again together"),
        ("aggregation.order", "x", "bridge"),
        ("federation.exchange", "gradients", "or .updates."),
        ("federation.exchange", "models", "same file and data"),
        ("data.other", "gradients", "same file and data"),
    ],
)
def test_each_differing_term_has_its_remedy(name, value, remedy):
    with pytest.raises(ActorError, match=remedy):
        CONTRACT.check_registration(Frame("register", 1, [1, "run", "schema", {"f": 1, name: value}]))


@pytest.mark.parametrize(
    ("node", "ours", "theirs", "found"),
    [
        (1, "agreed", PENDING, 1),
        (1, PENDING, "agreed", 1),
        (1, PENDING, PENDING, None),
        (1, PENDING, None, None),
        (True, PENDING, "agreed", None),
    ],
)
def test_a_description_is_exchanged_only_if_exactly_one_side_lacks_it(node, ours, theirs, found):
    own, other = (Contract("run", "", 1, terms={description_frames.TERM: term}) for term in (ours, theirs))
    assert description_frames.find_other_stage(own, other.make_registration(node)) == found


def test_an_encoder_carries_its_error_over_unless_the_steps_have_become_smaller():
    encoder = compression.Encoder(OWN, bits=4)
    model = OWN._replace(parameters=torch.linspace(-1, 1, 129))
    decoded, change = encoder.encode(model, step=10)
    error = model.parameters - decoded.parameters
    assert len(change.codes) == 128
    assert torch.allclose(encoder.encode(model, step=10)[0].parameters, model.parameters + error, atol=0.02)
    encoder = compression.Encoder(OWN, bits=4)
    encoder.encode(model, step=10)
    assert torch.allclose(encoder.encode(model, step=0.1)[0].parameters, model.parameters, atol=0.01)


@pytest.mark.parametrize(("step", "codes"), [(10, 128), (0.5, 256), (0.01, None)])
def test_a_change_takes_more_bits_or_the_whole_model_until_its_error_is_half_a_step(step, codes):
    _, change = compression.Encoder(OWN, bits=4).encode(OWN._replace(parameters=torch.arange(129.0).sin()), step)
    assert (change and len(change.codes)) == codes


def test_the_traffic_of_a_closed_connection_still_counts():
    async def run():
        network = make_network()
        link, serving = await connect_peer(network, 0)
        traffic = network.total_bytes
        link.refuse("a reason")
        await asyncio.wait([serving])
        assert network.total_bytes == traffic == (link.bytes_in, link.bytes_out)

    run_in_virtual_time(run())
