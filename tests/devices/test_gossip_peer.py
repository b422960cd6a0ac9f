"""Gossip peers on a GPU end with the model of peers on the CPU."""

from byzflow import GossipPeer
from tests.devices.cpu_comparison import GPU
from tests.federation.loop_peers import WAIT_S, are_equal, make_models, run_sites, shift_model


def train_peers(device):
    models = make_models(3)
    models[0].to(device)

    def run_site(peers, index):
        with GossipPeer(models[index], peers, index, timeout=WAIT_S) as peer:
            for _ in range(2):
                shift_model(models[index], 1 + index / 4)
                models[index][1].running_mean += index
                peer.mix()

    run_sites(run_site, 3)
    return models[0]


def test_a_peer_keeps_its_device():
    model = train_peers(GPU)
    assert {array.device for array in model.state_dict().values()} == {GPU}
    assert are_equal([model, train_peers("cpu")])
