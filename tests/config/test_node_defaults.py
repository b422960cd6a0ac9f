"""The table of keys gives the defaults that `byzflow run` and `byzflow node` really use."""

import asyncio
from dataclasses import asdict
from typing import Any

import pytest

from byzflow.config import key_table, schemas
from byzflow.errors import SpecError
from byzflow.federation.processes.process_roles import make_process
from tests.federation.loopback_nodes import make_config, make_deployment, make_processes, run_processes

UNSET_KEYS = dict.fromkeys(("federation.deadline", "federation.patience", "attack.knowledge"))
KEY_DESCRIPTIONS = {key: meaning for key, _, _, meaning in key_table.describe_keys()}
DEFAULTS = {key: meaning.partition("Default: ")[2] for key, meaning in KEY_DESCRIPTIONS.items()}


def flatten_run_settings(run: Any, checkpoint: Any, every: int, audit: bool) -> dict[str, Any]:
    settings = asdict(run.rounds) | {"seed": run.seed, "bits": run.bits, "checkpoint_every": checkpoint.every}
    settings = {f"federation.{name}": value for name, value in settings.items()}
    return settings | {"aggregation.f": run.f, "metrics.every": every, "metrics.audit": audit}


@pytest.mark.parametrize("topology", ["star", "full"])
def test_each_default_that_differs_in_a_node_is_told(topology: str) -> None:
    config = make_config(UNSET_KEYS | {"aggregation.f": 1, "federation.topology": topology})
    federation, deployment = schemas.build_on_topology(config), make_deployment(config)
    observer = federation.observer
    in_run = flatten_run_settings(federation.state.run, federation._checkpoint, observer.every, observer._audit)
    in_node = flatten_run_settings(deployment.run, deployment.checkpoint, deployment.evaluate_every, deployment.audit)

    differing = {key: value for key, value in in_node.items() if value != in_run[key]}

    assert differing
    for key, value in differing.items():
        assert f"{value:g} in `byzflow node`" in DEFAULTS[key], key


def test_a_server_compares_the_models_without_the_key() -> None:
    config = make_config({"nodes.count": 2, "federation.rounds": 1})
    processes = make_processes(make_deployment(config))
    asyncio.run(run_processes(processes.values()))

    assert not schemas.build_on_topology(config).train(1)[-1].digests
    assert processes["server"].history[-1].digests
    assert "`byzflow node` always does" in DEFAULTS["metrics.digests"]


def test_a_node_refuses_the_default_knowledge_of_attackers() -> None:
    with pytest.raises(SpecError, match=r"attack\.knowledge: .* set it to own"):
        make_deployment(make_config(UNSET_KEYS | {"nodes.byzantine": 1}))
    assert "`byzflow node` needs own" in DEFAULTS["attack.knowledge"]


@pytest.mark.parametrize("f", [0, 1])
def test_the_defaults_of_the_model_linear_are_told(f: int) -> None:
    config = make_config({"model.name": "linear", "federation.rounds": None, "aggregation.f": f})
    rounds = config.federation.rounds

    assert f"up to {rounds} rounds." in KEY_DESCRIPTIONS["federation.rounds"]


@pytest.mark.filterwarnings("ignore:the link to")
@pytest.mark.parametrize(("host", "bound"), [("127.0.0.1", "127.0.0.1"), ("server.example", "0.0.0.0")])
def test_a_server_with_a_loopback_host_listens_only_there(host: str, bound: str) -> None:
    deployment = make_deployment(make_config({"server.host": host, "server.bind_host": "0.0.0.0"}))
    server = make_process(deployment, "server", plain=True)  # it is not started, so it opens no port
    assert f"//{bound}:" in server._choose_listen_url()
