"""`GossipPeer` with `compression`."""

import torch

import byzflow

from .tools import program, reserve_port, run_in_forks


@program
def peers_mix_quantized_models():
    def run_sites(compression):
        peers = [f"127.0.0.1:{reserve_port()}" for _ in range(3)]

        def run_site(index):
            model = torch.nn.BatchNorm1d(8)
            with byzflow.GossipPeer(model, peers, index, aggregator="mean", compression=compression) as peer:
                for _ in range(3):
                    model.bias.data += torch.arange(8).roll(index) ** 2 / 64
                    model.running_mean += index
                    peer.mix()
            return model.state_dict()

        return run_in_forks(run_site, 3)[0]

    return [run_sites("int8"), run_sites("int4")]
