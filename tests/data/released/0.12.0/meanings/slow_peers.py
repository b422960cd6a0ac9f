"""`GossipPeer` in five loops with different first models, of which one reverses its updates."""

import torch

import byzflow

from .tools import program, reserve_port, run_in_forks


@program
def own_loops_end_with_one_model():
    peers = [f"127.0.0.1:{reserve_port()}" for _ in range(5)]

    def run_site(index):
        model = torch.nn.BatchNorm1d(4)
        model.bias.data += index
        with byzflow.GossipPeer(model, peers, index) as peer:
            for _ in range(6):
                model.weight.data += -4 if index == 4 else 1
                model.running_mean += index
                peer.mix()
        return {**model.state_dict(), "suspects": byzflow.make_verdict(peer).suspects}

    return run_in_forks(run_site, 5)[0]
