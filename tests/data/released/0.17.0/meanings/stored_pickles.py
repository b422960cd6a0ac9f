"""Pickles of the objects that users hold. Each program opens some, and uses them."""

import pickle
from pathlib import Path

import torch
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow import AttackNode, Federation, errors
from byzflow.federation import Rounds
from byzflow.topology.advice import advise
from byzflow.topology.analysis import analyse
from byzflow.topology.mixing_weights import mixing
from byzflow.topology.topology import topology
from byzflow_flower import GossipStrategy, Robust, gossip_client
from byzflow_lightning import RobustDDP

from . import flower_tools, own_loops
from .lightning_tools import Slope, make_loader, make_trainer
from .own_loops import ROWS
from .tools import program, run_on_ranks


class Saving(Slope):
    def on_train_epoch_end(self):
        if self.trainer.is_global_zero:
            torch.save(self, "module.pt")


def save(name, **objects):
    Path(f"{name}.pickle").write_bytes(pickle.dumps(objects))


def load(name):
    objects = pickle.loads(Path(f"{name}.pickle").read_bytes())
    repr(objects)  # it reads each field, also those that a later release adds
    return objects


def read_fields(value, names):
    return {name: getattr(value, name) for name in names.split()}


def catch_error(function, *arguments, **options):
    try:
        function(*arguments, **options)
    except errors.ByzflowError as error:
        return error
    raise AssertionError(f"{function.__name__} raised no error")


def store_ranks(rank):
    callback = RobustDDP(f=1)
    trainer = make_trainer(strategy="ddp", devices=3, max_epochs=1, callbacks=[callback])
    trainer.fit(Saving(), make_loader([1.0, 3.0, 8.0, 2.0, 4.0, torch.nan]))
    if rank == 0:
        save("ranks", audit=callback.reducer.audit, record=callback.reducer.record)


def store():
    run_on_ranks(store_ranks)

    chain = byzflow.parse("momentum | nnm | trimmed_mean", f=2)
    save("operators", chain=chain, krum=byzflow.parse("multi_krum(f=1)"), attack=byzflow.parse("ipm(tau=3)", f=2))
    search = byzflow.kappa_search("median", n=3, f=1, evaluations=20)
    save("results", outcome=chain.explain(ROWS), theory=byzflow.theory("trimmed_mean", n=7, f=2), search=search)

    graph = topology("k_regular:4", 7)
    save("graphs", graph=graph, report=analyse(graph, f=1), advice=advise(graph))

    rounds, nodes = Rounds(weights={0: 5.0}), [*own_loops.make_nodes(), AttackNode("inf")]
    save("federation", history=Federation(nodes, "star", "mean", rounds=rounds).train(rounds=2), rounds=rounds)

    strategy, gossip = Robust(FedAvg(), f=1), GossipStrategy("ring", nodes=5)
    flower_tools.start(strategy, flower_tools.make_grid(flower_tools.make_app([None, *flower_tools.UPDATES[1:]])))
    gossip_client(app := flower_tools.make_app(), "trimmed_mean", f=1)
    flower_tools.start(gossip, flower_tools.make_grid(app))
    save("flower", audit=strategy.audit, gossip=gossip.audit)

    save(
        "errors",
        RowsError=catch_error(byzflow.aggregate, "mean", []),
        SpecError=catch_error(byzflow.parse, "krum(f=-1)"),
        NotEnoughSenders=catch_error(byzflow.aggregate, "trimmed_mean", ROWS, f=4),
        NonFiniteRows=catch_error(byzflow.aggregate, "mean", ROWS * torch.nan),
        FederationError=catch_error(Rounds, fraction=2.0),
    )


@program
def operators_and_results():
    operators, results = load("operators"), load("results")
    return {
        "chain with the stored state": operators["chain"].explain(ROWS + 1, **results["outcome"].state).value,
        "krum": byzflow.aggregate(operators["krum"], ROWS),
        "attack": byzflow.attack(operators["attack"], ROWS, f=2),
        "outcome": read_fields(results["outcome"], "value operator n weights rejected votes"),
        "theory": read_fields(results["theory"], "n f valid kappa_lower kappa_upper"),
        "search": read_fields(results["search"], "kappa rows honest"),
    }


@program
def graphs_and_their_reports():
    graphs = load("graphs")
    return {
        "neighbours": sorted(graphs["graph"].neighbours(0)),
        "equals a new one": graphs["graph"] == topology("k_regular:4", 7),
        "weights": mixing(graphs["graph"]).matrix,
        "report": read_fields(graphs["report"], "nodes edges mu2 spectral_gap vertex_connectivity"),
        "advice": read_fields(graphs["advice"], "verdict f aggregator"),
    }


@program
def histories_and_audits():
    federation, flower, ranks = load("federation"), load("flower"), load("ranks")
    report, audit = federation["history"][-1], flower["audit"][-1]
    return {
        "rounds": [each.round for each in federation["history"]],
        "report": read_fields(report, "weights connected byzantine missing votes") | {"rejected": [*report.rejected]},
        "settings": read_fields(federation["rounds"], "weights fraction patience"),
        "audit": read_fields(audit, "server_round operator weights distances suspicion") | audit.totals(),
        "rejections": [read_fields(entry, "node_id malformed") for entry in audit.rejected],
        "gossip": flower["gossip"][-1].consensus_distance,
        "step": read_fields(ranks["audit"], "aggregator weights rejected votes skipped"),
        "record": read_fields(ranks["record"], "steps rejected weights"),
        "have lines": all([report.line(), audit.lines(), ranks["audit"].line()]),
    }


@program
def errors_keep_their_class():
    stored = load("errors")
    classes = {name: isinstance(error, getattr(errors, name)) and bool(str(error)) for name, error in stored.items()}
    return classes | read_fields(stored["NotEnoughSenders"], "needed given")


@program
def module_saved_during_fit():
    module = torch.load("module.pt", pickle_module=byzflow.upgrade, weights_only=False)
    output = module(torch.ones(1, 1)).item()
    make_trainer(max_steps=1).fit(module, make_loader([1.0]))
    return {"output": output, "w after a plain step": module.w}
