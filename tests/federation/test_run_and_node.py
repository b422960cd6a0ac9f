"""`byzflow run` and `byzflow node` give the same models, metrics and warnings, for each key and each aggregator."""

import asyncio
import logging
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

from byzflow.config import build, key_table, schemas
from byzflow.config.config import Config
from byzflow.config.data import describe_data
from byzflow.config.deployment import deploy
from byzflow.errors import ActorError, SpecError
from byzflow.federation import programs
from byzflow.federation.processes.process_roles import make_process
from byzflow.federation.rounds.node_context import NodeContext
from byzflow.federation.rounds.schedule import SIMULATED
from byzflow.registry.plugins import installed
from tests.federation.loopback_nodes import TINY_SETTINGS, make_config, make_deployment, make_processes, run_processes

Keys = Mapping[str, Any]
GRAPH = {"federation.topology": "full"}
ATTACKED = {"nodes.byzantine": 1}
GRADIENTS = {"federation.exchange": "gradients"}
SCHEDULE = {"training.milestones": [1], "training.lr_decay": 0.1}
NO_SYNTHETIC_KEYS = dict.fromkeys(("data.train", "data.test", "data.features", "data.classes"))
TABLE = NO_SYNTHETIC_KEYS | {"data.name": "table.csv", "data.label": "y", "data.person": "row"}
IMAGES = NO_SYNTHETIC_KEYS | {"data.name": "tests.config.images:load"}
SERVER_DATA = {"data.server_share": 0.2}
SHARED_CASES: list[Keys] = [
    {},
    {"federation.name": "other", "federation.seed": 3, "federation.rounds": 3},
    {"federation.fraction": 0.75},
    {"federation.quorum": 2},
    {"nodes.count": None, "nodes.honest": 3, "nodes.byzantine": [1], "attack.name": "ipm"},
    {"nodes.roles": {0: "eval"}},
    ATTACKED | {"attack.name": "label_flip"},
    ATTACKED | SCHEDULE,
    {"data.spread": 2.0, "data.partition": "gamma", "data.gamma": 0.5, "data.shards": {0: 1}},
    {"data.partition": "dirichlet", "data.alpha": 5.0},
    {"data.partition": "label_skew", "data.share": 0.6},
    {"data.partition": "label_skew", "data.per_node": 2},
    {"data.validation": 0.2, "metrics.score": "balanced_accuracy", "model.file": "m.safetensors", "model.keep": "best"},
    {"data.own_test": 0.3, "metrics.sites": True},
    TABLE | {"data.test_share": 0.4, "data.header": True, "data.exclude": ["c"], "data.missing": [0.5]},
    TABLE | {"data.task": "regression", "data.label": "c", "data.decimal": ".", "data.min_rows": 2},
    TABLE | {"data.inputs": ["a", "b"], "data.person": "c"},
    TABLE | {"data.inputs": ["a", "b"], "data.person": "c", "data.split": "person"},
    TABLE | {"data.partition": "column:s", "data.name": "sites.csv"},
    TABLE | {"data.name": "folder", "data.test_files": True, "data.encoding": "cp1252"},
    TABLE | {"data.description": "description.json"},
    {"model.name": "mlp", "training.lr": 0.03, "training.momentum": 0.2, "training.weight_decay": 0.1},
    {"training.local_steps": 3, "training.prox_mu": 0.5, "training.class_weights": "balanced"},
    {"training.local_epochs": 1, "training.device": "cpu"},
    {"aggregation.aggregator": "mean", "aggregation.sample_weights": True, "data.partition": "quantity_skew"},
    {"metrics.every": 2, "metrics.audit": False, "metrics.digests": True, "metrics.mean_of_last": 2},
    {"training.optimizer": "adamw", "training.weight_decay": 0.1, "training.lr_schedule": "cosine"},
    {"training.optimizer": "adam", "training.lr_schedule": "inverse_sqrt", "model.init_std": 0.5},
    IMAGES | {"data.standardize": True},
]
STAR_CASES: list[Keys] = [
    {"federation.bits": 16, "federation.schema": "star"},
    {"federation.checkpoint": "saved", "federation.checkpoint_every": 2, "federation.resume": True},
    {"nodes.sizes": [10, 20, 30, 20], "aggregation.f": 1},
    {"federation.trusted_nodes": [0], "aggregation.aggregator": "auto", "aggregation.f": 1},
    {"federation.trusted_nodes": {"0": 0.01}, "aggregation.aggregator": "auto", "aggregation.f": 1},
    {"training.worker_momentum": 0.5},
    {"training.server_lr": 0.5, "training.server_momentum": 0.5} | SCHEDULE,
    GRADIENTS | SCHEDULE,
    SERVER_DATA | SCHEDULE | {"aggregation.aggregator": "fltrust"},
    SERVER_DATA | SCHEDULE | GRADIENTS | {"aggregation.aggregator": "loss_selection", "aggregation.f": 1},
]
WARNING_CASES: list[Keys] = [
    {"federation.topology": "ring", "nodes.count": 5, "aggregation.aggregator": "ios", "aggregation.f": 1},
    GRAPH | {"aggregation.aggregator": "momentum | median"},
    GRAPH | {"nodes.count": 5, "nodes.byzantine": 2, "aggregation.f": 1},
]
GRAPH_CASES: list[Keys] = [
    *WARNING_CASES,
    GRAPH | {"federation.program": f"{__name__}:mix_then_step"},
    GRAPH | {"federation.checkpoint": "saved"},
    GRAPH | {"model.own_start": True, "model.name": "mlp"},
]
CASES = [*SHARED_CASES, *(GRAPH | keys for keys in SHARED_CASES), *STAR_CASES, *GRAPH_CASES]
REQUIRED_PARAMETERS = {
    "centered_clipping": "tau=1",
    "gas": "rule=median, p=3",
    "huber": "threshold=1",
    "layerwise": "rule=median",
    "rlr": "threshold=2",
}
"""The parameters of aggregators that have no default."""

SIMULATION_ONLY_REASON = "simulates a network; nodes in processes have a real one"
REFUSED: Mapping[str, tuple[Keys, str]] = {
    "federation.topology": ({"federation.topology": "cluster"}, "one owner of all nodes forms the clusters"),
    "federation.ledger": ({"federation.ledger": "kept"}, "a ledger needs each round, and a peer that catches up skips"),
    "federation.keep_checkpoints": (
        GRAPH | {"federation.checkpoint": "saved", "federation.keep_checkpoints": True},
        "only a server rolls back",
    ),
    "federation.deadline": (GRAPH | {"federation.staleness": 1}, "asynchronous peers wait for nobody"),
    "federation.lockstep": ({"federation.lockstep": True}, "joins the steps of nodes in one process"),
    **{f"federation.{name}": ({f"federation.{name}": 0.5}, SIMULATION_ONLY_REASON) for name in SIMULATED},
    "federation.staleness": ({"federation.staleness": 1}, "a server waits for each round"),
    "federation.min_nodes": ({"federation.min_nodes": 2}, "a lost node may return, so the quorum decides"),
    "nodes.backend": ({"nodes.backend": "thread:"}, "each node is a process already"),
    "attack.knowledge": (ATTACKED | {"attack.knowledge": "omniscient"}, "no process sees the others' vectors"),
    "attack.misconduct": ({"attack.misconduct": "flood"}, "attacks the simulated protocol"),
    "data.server_share": ({"data.partition": "own"} | SERVER_DATA, "with its own data, the server uses all"),
    "data.shards": ({"data.partition": "own", "data.shards": {0: 1}}, "own data are not divided"),
    "aggregation.sample_weights": (
        {"data.partition": "own", "aggregation.sample_weights": True},
        "no node knows the size of the others' own data",
    ),
}
"""The keys that `byzflow node` refuses, always or in these settings, each with the reason."""
NOT_COMPARED = {
    "federation.grace": "it depends on real time",
    **dict.fromkeys(("clusters.count", "clusters.period", "clusters.every", "clusters.between"), "need clusters"),
    **dict.fromkeys(("nodes.workers", "nodes.max_restarts"), "need nodes.backend"),
    **dict.fromkeys(("server.name", "server.keys"), "only secure the links"),
    **dict.fromkeys(("metrics.file", "metrics.monitors"), "only receive the reports"),
    **dict.fromkeys(("federation.keep_checkpoints", "federation.exclude_nodes"), "`byzflow run` refuses them"),
    "federation.readmit": "`byzflow run` refuses it",
    "training.augment": "a node draws it from the operating system",
    "data.root": "is the folder of downloads",
}


async def mix_then_step(node: NodeContext) -> None:
    await programs.mix_then_step(node)


@pytest.fixture
def run_vs_node_checker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Any:
    """Return a function that trains both ways, asserts equal results, and returns the warnings at the start."""
    monkeypatch.setattr(build, "STACKABLE_MODELS", ())  # a stack of models rounds differently
    caplog.set_level(logging.WARNING, "byzflow")

    def enter_new_data_folder(command: str, config: Config) -> None:
        folder = tmp_path / f"{command}-{len([*tmp_path.iterdir()])}"
        folder.mkdir()
        monkeypatch.chdir(folder)
        rows = (f"{k % 7 / 2},{k * k % 11},{k % 13 / 4},{k % 2}\n" for k in range(120))
        Path("table.csv").write_text("a,b,c,y\n" + "".join(rows))
        rows = (f"{k % 7 / 2},{k * k % 11},{k // 2 % config.nodes.count},{k % 2}\n" for k in range(120))
        Path("sites.csv").write_text("a,b,s,y\n" + "".join(rows))
        Path("folder").mkdir()
        for name in ("table.csv", "other_test.csv"):
            Path("folder", name).write_bytes(Path("table.csv").read_bytes())
        caplog.clear()
        if config.data.description is not None:
            description = describe_data(make_config(TABLE), ["table.csv"])
            Path(config.data.description).write_bytes(description.to_json())

    async def train_with_both_commands(keys: Keys) -> set[str]:
        config = make_config(keys)
        enter_new_data_folder("run", config)
        federation = schemas.build_on_topology(config)
        async with federation:
            warnings = set(caplog.messages)
            reports = [report async for report in build.run_rounds(federation, config)]
            models = {id: member.node.digest() for id, member in federation.members.items()}

        enter_new_data_folder("node", config)
        processes = make_processes(make_deployment(config), warn=logging.getLogger("byzflow").warning)
        assert set(caplog.messages) == warnings, keys
        outcomes = await run_processes(processes.values())
        assert {id: outcomes[id].digest for id in models} == models, keys
        if server := processes.get("server"):
            assert outcomes["server"].digest == models[0], keys
            for node_report, run_report in zip(server.history, reports, strict=True):
                assert node_report.weights == run_report.weights, keys
                assert node_report.sites == run_report.sites, keys
                assert config.data.own_test or node_report.metrics == run_report.metrics, (
                    keys
                )  # else `run` tests at the sites
        return warnings

    return lambda keys: asyncio.run(train_with_both_commands(keys))


def test_each_key_is_compared_or_has_a_reason() -> None:
    compared = {key for keys in (TINY_SETTINGS, *CASES) for key in keys} | {"server.port", "nodes.addresses"}
    assert compared | REFUSED.keys() | NOT_COMPARED.keys() == {key for key, *_ in key_table.describe_keys()}


@pytest.mark.sweep(quick=11)
@pytest.mark.parametrize("key", REFUSED)
def test_node_refuses_a_listed_key(key: str) -> None:
    with pytest.raises(SpecError, match=f"{key}: `byzflow node`"):
        make_deployment(make_config(REFUSED[key][0]))


@pytest.mark.slow
def test_each_key_gives_the_same_run(run_vs_node_checker: Any) -> None:
    for keys in CASES:
        warnings = run_vs_node_checker(keys)
        assert warnings or keys not in WARNING_CASES, keys


@pytest.mark.weekly
@pytest.mark.slow
def test_each_aggregator_gives_the_same_run(run_vs_node_checker: Any) -> None:
    for name in (entry.operator.name for entry in installed().of_kind("aggregator")):
        spec = f"{name}({REQUIRED_PARAMETERS[name]})" if name in REQUIRED_PARAMETERS else name
        fitting = [keys for graph in (SERVER_DATA, GRAPH) if (keys := find_smallest_valid_settings(graph, spec))]
        assert fitting, f"{name} fits neither a star nor a graph: add its parameters to REQUIRED_PARAMETERS"
        for keys in fitting:
            run_vs_node_checker(keys)


def find_smallest_valid_settings(graph: Keys, aggregator: str) -> Keys | None:
    for count in range(4, 8):
        keys = {**graph, **ATTACKED, "nodes.count": count, "aggregation.aggregator": aggregator}
        config = make_config(keys)
        with suppress(SpecError):
            build.resolve_config(config, schemas.resolve_topology(config))
            return keys
    return None


@pytest.mark.medium
def test_a_resumed_server_and_new_workers_take_the_rate_of_their_round(tmp_path: Path) -> None:
    def train_to_digest(rounds: int, **more: Any) -> str:
        config = make_config(GRADIENTS | SCHEDULE | {"federation.rounds": rounds, "nodes.count": 2} | more)
        outcomes = asyncio.run(run_processes(make_processes(make_deployment(config)).values()))
        (digest,) = {outcome.digest for outcome in outcomes.values()}
        return digest

    saved = {"federation.checkpoint": str(tmp_path), "federation.resume": True}
    train_to_digest(2, **saved)
    assert train_to_digest(3, **saved) == train_to_digest(3) != train_to_digest(3, **dict.fromkeys(SCHEDULE))


def test_bridge_mixes_the_old_models_and_then_steps() -> None:
    keys = GRAPH | {"aggregation.aggregator": "bridge", "aggregation.f": 1, "training.momentum": 0.0}
    federation, reference = (schemas.build_on_topology(make_config(keys)) for _ in range(2))
    nodes = [member.node for member in reference.members.values()]
    for _ in range(2):
        models = [node.get_parameters() for node in nodes]
        steps = [-0.1 * node.honest_gradient_for_next_batch() for node in nodes]
        for k, node in enumerate(nodes):
            screened = torch.stack(models[:k] + models[k + 1 :]).median(0).values
            node.set_parameters((models[k] + screened) / 2 + steps[k])
    federation.train(2)
    for k, node in enumerate(nodes):
        torch.testing.assert_close(federation[k].get_parameters(), node.get_parameters())


def test_only_peers_that_mix_first_have_a_new_term() -> None:
    median, bridge = (
        make_deployment(make_config(GRAPH | {"aggregation.aggregator": name, "aggregation.f": 1})).contract
        for name in ("median", "bridge")
    )
    assert bridge.terms.keys() - median.terms.keys() == {"aggregation.order"}
    with pytest.raises(ActorError, match="uses bridge"):
        bridge.check_registration(median.make_registration(1))


@pytest.mark.parametrize("lockstep", [False, True])
def test_a_schedule_sets_the_rate_of_each_round(lockstep: bool) -> None:
    keys = GRAPH | SCHEDULE | {"federation.lockstep": lockstep, "federation.deadline": None}
    federation = schemas.build_on_topology(make_config(keys))
    rates = []
    federation.sinks = (lambda _: rates.append(federation[2].learner.optimizer_step.lr),)
    federation.train(2)
    assert rates == pytest.approx([0.1, 0.01])


def test_a_peer_that_jumps_does_not_use_its_old_model() -> None:
    keys = GRAPH | {"aggregation.aggregator": "bridge", "aggregation.f": 1, "federation.rounds": 1}
    peers = make_processes(make_deployment(make_config(keys)))
    run_program_from = peers[3]._run_program_from
    peers[3]._run_program_from = lambda round: run_program_from(round, jumped=True)
    asyncio.run(run_processes(peers.values()))
    assert peers[0].history[0].missing == (3,)
    assert 3 not in peers[3].history[0].weights


@pytest.mark.medium
def test_sites_with_their_own_data_report_their_validation(tmp_path: Path) -> None:
    file = tmp_path / "table.csv"
    file.write_text("a,y\n" + "".join(f"{k % 7},{k % 2}\n" for k in range(60)))
    keys = TABLE | {"data.name": str(file), "data.partition": "own", "data.validation": 0.3, "federation.rounds": 1}
    keys |= {"model.file": str(tmp_path / "m.safetensors"), "model.keep": "best", "nodes.count": 2}
    site = make_config(keys)
    server = msgspec.structs.replace(site, data=msgspec.structs.replace(site.data, name="absent.csv"))
    description, lines = describe_data(site, [str(file)]), []
    configs = {"server": server, 0: site, 1: site}
    processes = [
        make_process(deploy(config, "star", description), id, say=lines.append) for id, config in configs.items()
    ]
    asyncio.run(run_processes(processes))
    assert any(re.search(r"round 1 .*best.*validation", line) for line in lines)
