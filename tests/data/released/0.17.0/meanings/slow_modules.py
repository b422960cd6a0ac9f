"""`GossipPeer` with a head for each site, and with a buffer that each site draws."""

import torch

import byzflow

from .tools import program, reserve_port, run_in_forks


@program
def local_heads_stay_and_a_permutation_is_whole():
    peers = [f"127.0.0.1:{reserve_port()}" for _ in range(3)]

    def run_site(index):
        model = torch.nn.ModuleDict({"body": torch.nn.LayerNorm(2), "head": torch.nn.LayerNorm(index + 1)})
        model.register_buffer("order", torch.arange(3).roll(index))
        with byzflow.GossipPeer(model, peers, index, local=["head.*"]) as peer:
            for _ in range(2):
                for parameter in model.parameters():
                    parameter.data += 1 + index / 4
                peer.mix()
        return model.state_dict()

    return run_in_forks(run_site, 3)


@program
def first_buffers_are_whole_or_medians():
    def run_sites(**options):
        peers = [f"127.0.0.1:{reserve_port()}" for _ in range(3)]

        def run_site(index):
            model = torch.nn.LayerNorm(2)
            model.register_buffer("class_weights", torch.tensor([[1.0, 9, 2], [8, 1, 3], [2, 4, 7]])[index])
            with byzflow.GossipPeer(model, peers, index, **options):
                return model.class_weights

        return run_in_forks(run_site, 3)

    return [run_sites(), run_sites(first_buffers="median")]
