"""Runs with "auto", Adam and an attack that remembers: they resume, with a server and in gossip."""

from pathlib import Path

from .commands import FILE
from .tools import program, read_json

SETTINGS = """
nodes.byzantine = 1
aggregation.aggregator = "auto"
attack.name = "mimic_adaptive"
training = {optimizer = "adam", lr_schedule = "inverse_sqrt"}
"""
TOPOLOGIES = ("star", "complete")


def run(topology, rounds, *flags):
    settings = (f"federation.topology={topology}", f"federation.checkpoint={topology}", f"federation.rounds={rounds}")
    return read_json("run", "run.toml", *flags, *(word for setting in settings for word in ("--set", setting)))


def store():
    Path("run.toml").write_text(FILE + SETTINGS)
    for topology in TOPOLOGIES:
        run(topology, 3)
    for file in Path().rglob("*.previous"):  # so that damage is an error, and not repaired by the checkpoint before
        file.unlink()


@program
def runs_resume_with_rule_optimizer_and_attack():
    return {topology: run(topology, 5, "--resume")["metrics"]["loss"] for topology in TOPOLOGIES}
