"""Registered attacks at real peers and on real ranks."""

import torch

import byzflow
from byzflow_lightning import AttackedDDP

from .lightning_tools import Slope, make_loader, make_trainer
from .tools import program, reserve_port, run_in_forks, run_on_ranks


@program
def an_attacker_among_peers_sees_the_honest_updates():
    def run_sites(aggregator):
        peers = [f"127.0.0.1:{reserve_port()}" for _ in range(5)]

        def run_site(index):
            model = torch.nn.BatchNorm1d(4)
            with byzflow.AttackedPeer(model, peers, index, "ipm(tau=8)", attackers=[4], aggregator=aggregator) as peer:
                for _ in range(3):
                    model.bias.data += index
                    peer.mix()
            return model.bias.data

        return run_in_forks(run_site, 5)[0]

    return [run_sites("mean"), run_sites("median")]


@program
def an_attacker_among_ranks_sees_the_honest_gradients():
    def train(rank):
        module = Slope(size=2)
        ranks = {"strategy": "ddp", "devices": 3, "use_distributed_sampler": False}
        trainer = make_trainer(max_epochs=1, callbacks=[AttackedDDP("ipm(tau=8)", ranks=[2])], **ranks)
        trainer.fit(module, make_loader([(1.0, float(rank))] * 4, batch_size=2))
        return module.w

    return run_on_ranks(train)
