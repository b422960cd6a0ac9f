"""The state of a gossip client in Flower, the client ids of the older API, and a fit that stopped between probes."""

import json
from pathlib import Path

from flwr.app import ConfigRecord
from flwr.server import Server, SimpleClientManager

import byzflow
from byzflow_flower import GossipStrategy, RoundAudit, gossip_client, legacy

from .flower_apps import InProcess, Site, make_older
from .flower_tools import make_app, make_grid, start
from .stored_fits import FILE, run, write_visits
from .tools import program

STOPPED_ROUND = 7  # of 9


class Named(InProcess):
    def fit(self, ins, timeout, group_id):
        return Site("abcde".index(self.cid)).to_client().fit(ins)


def gossip(rounds, states):
    """Return the strategy and the clients' contexts. `states` are their config records before the run, by node."""
    app = make_app()
    gossip_client(app, "auto", f=1)
    grid = make_grid(app)
    for node, records in states.items():
        grid.contexts[int(node)].state.update({name: ConfigRecord(values) for name, values in records.items()})
    strategy = GossipStrategy("complete", 5)
    start(strategy, grid, rounds)
    return strategy, grid.contexts


def store():
    states = {}
    for node, context in gossip(6, {})[1].items():
        states[node] = {name: dict(record) for name, record in context.state.config_records.items()}
    Path("states.json").write_text(json.dumps(states, default=lambda data: {"hex": data.hex()}))

    clients = SimpleClientManager()
    for name in "abcde":
        clients.register(Named(name))
    strategy = legacy.Robust(make_older(fraction_evaluate=0.0), "auto", f=1, audit_file="audit.jsonl")
    server = Server(client_manager=clients, strategy=strategy)
    server.set_max_workers(1)  # the clients train in their order
    server.fit(5, None)

    write_visits(4)
    Path("run.toml").write_text(FILE)
    run("probed", 100, f"--set=federation.checkpoint_every={STOPPED_ROUND}")
    for earlier in Path("probed").glob("*.previous"):  # as if the run had been killed before a later checkpoint
        earlier.replace(earlier.with_suffix(""))
    Path("probed.safetensors").unlink()


@program
def gossip_client_keeps_its_exclusion():
    text = Path("states.json").read_text()
    states = json.loads(text, object_hook=lambda entry: bytes.fromhex(entry["hex"]) if "hex" in entry else entry)
    strategies = {"resumed": gossip(1, states)[0], "new": gossip(1, {})[0]}
    return {name: sorted(strategy.audit[-1].dropped) for name, strategy in strategies.items()}


@program
def audit_has_client_ids():
    last = RoundAudit.of_dict(json.loads(Path("audit.jsonl").read_text().splitlines()[-1]))
    return {"ids": sorted(last.client_ids.values()), "suspects": len(byzflow.make_verdict("audit.jsonl").suspects)}


@program
def fit_resumes_between_its_probes():
    return run("probed", 100, "--resume")["coefficients"]
