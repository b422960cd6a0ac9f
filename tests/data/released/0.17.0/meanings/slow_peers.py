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


@program
def peers_weigh_sizes_and_leave_out_gross_faults():
    def run_sites(faulty, **options):
        peers = [f"127.0.0.1:{reserve_port()}" for _ in range(5)]

        def run_site(index):
            torch.manual_seed(index)
            model = torch.nn.BatchNorm1d(40)
            with byzflow.GossipPeer(model, peers, index, **options) as peer:
                for _ in range(peer.round, 5):
                    model.bias.data += 100 * torch.randn(40) if index in faulty else 0.01 * (2 + torch.rand(40))
                    peer.mix()
            return {"bias": model.bias.data[:4], "round": peer.round, "suspects": byzflow.make_verdict(peer).suspects}

        return run_in_forks(run_site, 5)[0]

    return [run_sites((3, 4)), run_sites((), sizes=[9, 1, 1, 1, 1]), run_sites((4,), aggregator="median")]


@program
def peers_keep_local_arrays_and_agree_on_first_buffers():
    peers = [f"127.0.0.1:{reserve_port()}" for _ in range(3)]

    def run_site(index):
        model = torch.nn.BatchNorm1d(4, track_running_stats=False)
        model.register_buffer("order", torch.arange(4).roll(index))
        model.register_buffer("mean", torch.tensor([index, 100.0 + (index + 1) % 3]))
        with byzflow.GossipPeer(model, peers, index, local=["bias"]) as peer:
            model.weight.data += 1
            model.bias.data += 1 + index
            peer.mix()
        return model.state_dict()

    return run_in_forks(run_site, 3)[0]


@program
def peers_keep_common_numbers_and_report_a_cut():
    peers = [f"127.0.0.1:{reserve_port()}" for _ in range(3)]

    def run_site(index):
        model = torch.nn.BatchNorm1d(4)
        model.criterion = torch.nn.CrossEntropyLoss(torch.tensor([9.0, 1.0, 2.0]).roll(index))
        model.register_buffer("ids", torch.tensor([2**62 + 1]))
        model.register_buffer("threshold", torch.tensor(float("nan")))
        with byzflow.GossipPeer(model, peers, index) as peer:
            for _ in range(2 if index else 4):
                model.weight.data[1:] -= 0.1 * (1 + index)
                model.running_mean += index
                peer.mix()
        return {
            "is untrained weight exact": model.weight[0].item() == 1,
            "ids": str(model.ids.item()),
            "running_mean": model.running_mean,
            "class weights": model.criterion.weight,
            "is cut short": "cut short" in byzflow.make_verdict(peer).training,
        }

    return run_in_forks(run_site, 3)[0]


@program
def three_peers_name_an_opponent_behind_an_outer_step():
    peers = [f"127.0.0.1:{reserve_port()}" for _ in range(3)]

    def run_site(index):
        torch.manual_seed(index)
        model = torch.nn.BatchNorm1d(200)
        with byzflow.GossipPeer(model, peers, index) as peer:
            for _ in range(8):
                model.bias.data += (-0.01 if index == 2 else 0.01) * (1 + torch.randn(200))
                peer.mix()
                model.bias.data += 0.05
                peer.mark_start()
        return {"bias": model.bias.data[:4], "suspects": byzflow.make_verdict(peer).suspects}

    return run_in_forks(run_site, 3)[0]
