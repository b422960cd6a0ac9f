"""A Flower run with "auto" and earlier checkpoints: it resumes, and it goes back to a round without its attacker."""

from pathlib import Path

from flwr.serverapp.strategy import FedAvg, FedAvgM

import byzflow
from byzflow.errors import FederationError
from byzflow_flower import Robust

from . import flower_tools
from .tools import program, read_output

ROUNDS = 60  # enough for a file of the early rounds' metrics


def make_strategy(folder, **options):
    strategy = FedAvgM(fraction_evaluate=0.0, server_momentum=0.5)
    return Robust(strategy, "auto", f=1, checkpoint=folder, keep_checkpoints=True, **options)


def store():
    named = Robust(FedAvg(fraction_evaluate=0.0), "auto", f=1, audit_file="audit.jsonl", node_names={5: "Leeds"})
    flower_tools.start(named, rounds=5)
    flower_tools.start(make_strategy("run"), rounds=ROUNDS)
    read_output("rewind", "run", "--round", "40", "--to", "rewound")
    for file in Path().rglob("*.previous"):  # so that damage is an error, and not repaired by the checkpoint before
        file.unlink()


def resume(folder, **options):
    result = flower_tools.start(make_strategy(folder, **options), rounds=ROUNDS + 1)
    return {"model": result.arrays["w"].numpy(), "rounds with metrics": len(result.train_metrics_clientapp)}


@program
def run_resumes_with_its_rule_and_metrics():
    return resume("run")


@program
def rewound_run_resumes_without_the_attacker():
    return resume("rewound", exclude_nodes=[5])


@program
def kept_round_can_be_chosen():
    read_output("rewind", "run", "--round", "56", "--to", "other")
    return resume("other", exclude_nodes=[5])


@program
def resume_needs_each_exclusion_or_readmit():
    flower_tools.start(make_strategy("excluding", exclude_nodes=[1]), rounds=1)
    try:
        flower_tools.start(make_strategy("excluding"), rounds=2)
    except FederationError as error:
        refusal = str(error)
    model = flower_tools.train(make_strategy("excluding", readmit=[1]), rounds=2)
    return {"names readmit": "readmit=[1]" in refusal, "model": model}


@program
def audit_keeps_the_names():
    return {"has the name": "Leeds" in str(byzflow.make_verdict("audit.jsonl"))}
