"""Links in a process whose event loop is uvloop, as in Ray's workers."""

import asyncio
import copy

import pytest
import torch
from torch import nn

from byzflow import GossipPeer
from byzflow.transport.hub import Hub
from byzflow.transport.keys import Keys
from byzflow.transport.link import Frame
from tests.federation.loop_peers import WAIT_S, are_equal, run_sites, shift_model
from tests.transport.hub_links import LOOPBACK_URL, LinkRecorder, wait_until

uvloop = pytest.importorskip("uvloop")  # it has no build for Windows


@pytest.fixture(autouse=True)
def _use_uvloop(monkeypatch):
    for module in asyncio, asyncio.events:
        monkeypatch.setattr(module, "new_event_loop", uvloop.new_event_loop)


@pytest.mark.medium
@pytest.mark.parametrize("has_keys", [False, True])
def test_peers_mix(has_keys, tmp_path, caplog):
    keys = [Keys.new(f"node-{index}", tmp_path / str(index)) for index in range(3)]
    for own in keys:
        for index, other in enumerate(keys):
            if other is not own:
                own.trust(f"node-{index}", other.certificate)
    first = nn.Linear(600, 600)
    models = [copy.deepcopy(first) for _ in keys]

    def run_site(peers, index):
        folder = keys[index].folder if has_keys else None
        with GossipPeer(models[index], peers, index, keys=folder, timeout=WAIT_S) as peer:
            assert isinstance(peer._thread._loop, uvloop.Loop)
            shift_model(models[index])
            peer.mix()

    run_sites(run_site, 3)
    assert are_equal(models)
    torch.testing.assert_close(models[0].bias, first.bias + 1)
    assert [record for record in caplog.records if record.name == "asyncio"] == []


@pytest.mark.medium
def test_a_handshake_that_arrives_before_the_listener_has_begun_its_own_is_served(key_folders):
    async def main():
        recorder = LinkRecorder()
        async with (
            Hub(LOOPBACK_URL, recorder, keys=key_folders["server"]) as hub,
            Hub(keys=key_folders["one"]) as other,
        ):
            link = await other.dial(hub.url, "one", timeout=WAIT_S, attempts=1)
            await wait_until(lambda: recorder.links)
            await link.send(Frame("x", 1, torch.ones(1 << 20)))
            return (await recorder.links["one"].recv()).body

    assert uvloop.run(main()).sum() == 1 << 20
