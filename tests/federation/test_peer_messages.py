"""No field of a faulty peer's messages ends the run of a healthy one."""

import copy
import math
import random
from contextlib import suppress

import pytest
import torch
from torch import nn

from byzflow import GossipPeer
from byzflow.errors import LinkClosed, WireError
from byzflow.peers.compression import Encoder
from byzflow.peers.loop_peer import FIRST
from byzflow.transport.link import Frame
from byzflow.transport.wire import DTYPES
from tests.federation.loop_peers import WAIT_S, run_sites, shift_model

FAULTY = 3
MESSAGES = 30
SCALARS = [None, True, False, 0, 1, 2, 3, -1, 2**39, 2**63 - 1, math.nan, 0.5, "", "0" * 64, b"x", [], {}, (), [[]]]


def change_numbers(array, draw):
    """Return an array that passes the checks of its dtype and shape."""
    array = array.clone()
    if array.is_floating_point():
        limits = torch.finfo(array.dtype)
        array[:: draw.randint(1, 3)] = draw.choice([math.nan, math.inf, limits.max, limits.min, limits.tiny, 0.0, 1.0])
        return array.requires_grad_(draw.random() < 0.7)
    limits = torch.iinfo(array.dtype)
    return array.fill_(draw.choice([limits.min, limits.max, 1]))


def change_field(value, draw):
    """Return a value in which one field, at any depth, is another."""
    if isinstance(value, list) and value and draw.random() < 0.9:
        changed = list(value)
        index = draw.choice([draw.randrange(len(value)), -1])  # the last field of a message is its value
        changed[index] = change_field(value[index], draw)
        return draw.choice([changed] * 8 + [changed[1:], tuple(changed)])
    if isinstance(value, torch.Tensor):
        forms = [value[1:], value.to(draw.choice(list(DTYPES.values()))), value.double().numpy(), value.sum()]
        return draw.choice([change_numbers(value, draw)] * 4 + forms)
    return draw.choice(SCALARS)


class FaultyPeer(GossipPeer):
    def _make_peer(self):
        peer = super()._make_peer()
        post = peer.network.post

        def post_changed(receivers, type, value, round):
            if type == FIRST:
                value = [change_numbers(vector, self.draw) for vector in peer.state.list_vectors()]
            post(receivers, type, value, round)

        peer.network.post = post_changed
        return peer

    async def send_messages(self):
        peer = self._thread.peer
        _, change = Encoder(peer.state, 4).encode(peer.state._replace(buffers=peer.state.buffers + 1), 1.0)
        values = [peer.state.list_vectors(), list(change), None, [True, True, True], 5]
        for connection in list(peer.network.lines.values()):
            for _ in range(MESSAGES):
                type = self.draw.choice([*peer.network.accepts, "trained", "trained"])
                frame = peer.network.contract.message(type, self.draw.choice(values), self.draw.randrange(4), 0)
                kind, number = self.draw.choice([(frame.kind, frame.number)] * 8 + [("register", 1), (frame.kind, 2)])
                with suppress(LinkClosed, WireError):
                    await connection.link.send(Frame(kind, number, change_field(frame.body, self.draw)))


@pytest.mark.medium
@pytest.mark.sweep(quick=0, ci=12)
@pytest.mark.parametrize("options", [{}, {"compression": "int4"}, {"sizes": [1, 2, 1, 1]}], ids=str)
@pytest.mark.parametrize("seed", range(20))
def test_healthy_peers_finish_with_a_finite_model(seed, options, caplog):
    first = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))
    first.register_buffer("order", torch.arange(3))

    def run_site(peers, index):
        model = copy.deepcopy(first)
        if index == FAULTY:
            peer = FaultyPeer(model, peers, index, timeout=WAIT_S, **options)
            peer.draw = random.Random(seed)
            with peer:
                peer._thread.call(peer.send_messages())
                peer._thread.deliver_messages()
                peer.__exit__(InterruptedError)
            return None
        with GossipPeer(model, peers, index, timeout=WAIT_S, **options) as peer:
            for _ in range(3):
                shift_model(model, 1 + index / 10)
                peer.mix()
        return model

    for model in run_sites(run_site, 4)[:FAULTY]:
        assert 2 < model[1].bias.min() <= model[1].bias.max() < 5
    assert [record for record in caplog.records if record.name == "asyncio"] == []
