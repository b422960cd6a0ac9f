"""States of interrupted runs. Each program resumes one, and gives other figures if a part of the state is lost."""

from pathlib import Path

import torch
from flwr.serverapp.strategy import FedAvg, FedAvgM
from torch.nn.parallel import DistributedDataParallel

from byzflow import Federation
from byzflow.federation import Checkpoint
from byzflow_flower import Robust
from byzflow_lightning import GossipTraining, RobustReducer

from . import flower_tools, own_loops
from .lightning_tools import Scheduled, Slope, make_loader
from .tools import program, run_on_ranks


def train_peers(rounds):
    """The state has momentum, a schedule and a place in the data."""
    loaders = [make_loader([peer + 1.0, 5.0, -3.0, 8.0, 2.0]) for peer in range(2)]
    checkpoint = Checkpoint("peers", resume=True)
    training = GossipTraining(Scheduled(momentum=0.9), loaders, "complete", "mean", checkpoint=checkpoint)
    training.train(rounds=rounds)
    module = training[0].learner.module
    return {"w": module.w, "global_step": module.global_step}


def update_by_hand(gradients, state=None):
    """Without an optimizer, the reducer keeps the aggregator's memory for the model."""
    module, reducer = Slope(size=2), RobustReducer("momentum | mean")
    model = DistributedDataParallel(module)
    if state is not None:
        reducer.load_state_dict(state)
    reducer.attach(model)
    for gradient in gradients:
        module.zero_grad()
        model(torch.tensor([gradient])).backward()
        with torch.no_grad():
            module.w -= module.w.grad
    return module.w, reducer.state_dict()


def train_with_server_momentum(rounds):
    nodes, checkpoint = own_loops.make_nodes(server_momentum=0.9), Checkpoint("star", resume=True)
    Federation(nodes, "star", "median", f=1, checkpoint=checkpoint).train(rounds=rounds)
    return {"w": [node.learner.module.weight.item() for node in nodes]}


def train_fedavgm(rounds):
    strategy = Robust(FedAvgM(server_momentum=0.9, fraction_evaluate=0.0), "median", f=1, checkpoint="fedavgm")
    updates = [(rounds * x, y) for x, y in flower_tools.UPDATES]  # so that a run from the start gives another model
    return {"w": flower_tools.train(strategy, flower_tools.make_grid(flower_tools.make_app(updates)), rounds)}


def train_privately(rounds):
    from flwr.serverapp import NeighboringRelation, PrivacyConfig, RdpAccountant, SamplingMethod
    from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping

    config = PrivacyConfig(1e-5, 5, NeighboringRelation.ADD_OR_REMOVE_ONE, SamplingMethod.NO_AMPLIFICATION)
    plain = FedAvg(fraction_evaluate=0.0, min_available_nodes=5, min_train_nodes=5)
    private = DifferentialPrivacyServerSideFixedClipping(plain, 4.0, 1.0, 5, accountant=RdpAccountant(config))
    strategy = Robust(private, "clipping(c=1.0) | mean", checkpoint="private")
    flower_tools.start(strategy, rounds=rounds)
    return {"epsilon": strategy.privacy_spent().epsilon, "trained": [audit.server_round for audit in strategy.audit]}


def store():
    train_peers(2)
    run_on_ranks(lambda rank: torch.save(update_by_hand([(4.0, -2.0), (1.0, 3.0)])[1], "reducer.pt"), 1)
    train_with_server_momentum(2)
    train_fedavgm(2)
    train_privately(3)
    for file in Path().rglob("*.previous"):  # so that damage is an error, and not repaired by the checkpoint before
        file.unlink()


@program
def trainers_of_peers():
    return train_peers(2)


@program
def memory_of_a_model():
    state = torch.load("reducer.pt", weights_only=True)
    return {"w": run_on_ranks(lambda rank: update_by_hand([(1.0, 1.0)], state)[0], 1)[0]}


@program
def server_momentum_of_a_star():
    return train_with_server_momentum(2)


@program
def server_momentum_of_flower():
    return train_fedavgm(4)


@program
def privacy_accountant():
    return train_privately(4)
