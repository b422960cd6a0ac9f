"""The file that all nodes of a federation over TCP read: what it says, and mistakes in it."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from byzflow.cli.runtime.node import command
from byzflow.config import config, schemas
from byzflow.config.deployment import deploy
from byzflow.errors import ByzflowError, SpecError
from tests.federation.remote_runs import (
    ENVIRONMENT,
    ROOT,
    make_deployment_from_settings,
    make_gossip_settings,
    make_star_settings,
    write_settings,
)
from tests.preloaded import preloaded_python

EXAMPLE = ROOT / "examples" / "remote_tcp" / "nodes_example.yaml"

BYZPY_CONFIG = """
training:
  rounds: 50
  batch_size: 64
  learning_rate: 0.05
  momentum: 0.9
aggregation:
  method: "multi_krum"
  krum_f: 1
  krum_q: 3
server:
  host: localhost
  port: 9000
  bind_host: "0.0.0.0"
workers:
  - {id: 0, host: localhost, port: 9001, type: honest, bind_host: "0.0.0.0", data_shard: 0}
  - {id: 1, host: localhost, type: honest, data_shard: 1}
  - {id: 2, host: localhost, type: honest, data_shard: 2}
  - {id: 3, host: localhost, type: byzantine, attack_scale: -1.0}
"""


def test_a_file_of_byzpy_is_read_as_it_is(tmp_path: Path) -> None:
    path = tmp_path / "nodes.yaml"
    path.write_text(BYZPY_CONFIG)
    notes: list[str] = []
    settings = config.load(path, ["data.name=synthetic"], note=notes.append)
    deployment = deploy(settings, schemas.resolve_topology(settings))
    assert str(deployment.operator) == "multi_krum(f=1, neighbors=n-f-1, strict=false)"
    assert (deployment.contract.terms["training.lr"], deployment.exchange, deployment.byzantine) == (
        0.05,
        "gradients",
        {3},
    )
    assert any("2f + 3 = 5" in line for line in notes)
    for key in ("host", "port"):
        assert any(note.startswith(f"workers[].{key} ") for note in notes)
    with pytest.warns(UserWarning, match="SmallCNN"):
        settings = config.load(EXAMPLE)
    assert str(deploy(settings, schemas.resolve_topology(settings)).operator) == "median(f=1)"
    path.write_text(BYZPY_CONFIG.replace("multi_krum", "coordinate_wise_median"))
    config.load(path, note=notes.append)
    assert any("krum_f and krum_q" in line for line in notes)


def test_a_file_of_byzpy_s_peers_is_a_mesh(tmp_path: Path) -> None:
    nodes = [{"id": id, "host": "127.0.0.1", "port": 9001 + id} for id in range(3)]
    path = write_settings({"nodes": [*nodes, nodes[0] | {"id": 3, "type": "byzantine"}]}, tmp_path / "nodes.json")
    with pytest.warns(UserWarning, match="SmallCNN"):
        settings = config.load(path)
    assert (settings.federation.topology, settings.nodes.byzantine) == ("mesh", (3,))
    assert settings.nodes.addresses[2].port == 9003


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (("momentum", "momentun"), r"line 6: training.momentun:.*momentum"),
        (("momentum: 0.9", "seed: 1"), r"line 6: training.seed: unknown key"),
        (("server:", "metrics: rounds.csv\nserver:"), r"line 11: metrics: unknown key"),
        (("rounds: 50", "rounds: many"), r"line 3: training.rounds:.*int.*'many'"),
        (("rounds: 50", "rounds: -1"), r"line 3: training.rounds:.*>= 0.*-1"),
        (("learning_rate: 0.05", "learning_rate: 0"), r"line 5: training.learning_rate:.*> 0"),
        (("type: byzantine", "type: byzantin"), r"line 19: workers\[3\].type:.*'byzantin'.*mean"),
        (("id: 3", "id: 2"), r"line 19: workers\[3\].id:.*got 2"),
        (("attack_scale", "atack_scale"), r"line 19: workers\[3\].atack_scale:.*attack_scale"),
        (("  host: localhost\n", ""), r"line 11: server:.*missing.*`host`"),
        (("port: 9000", "port: 90000"), r"line 13: server.port:.*65535.*90000"),
        (("workers:", "workers: ["), "invalid YAML"),
        (("id: 0", "id: 7"), r"workers\[0\].id:.*got 7"),
        (("multi_krum", "multy_krum"), "did you mean multi_krum"),
        (("multi_krum", "sign_flip"), "is an attack"),
        (("krum_q: 3", "krum_q: 4"), "more than n - f = 3"),
        (("krum_f: 1", "krum_f: 2"), r"m=3\).*5 senders, got 4"),
    ],
)
def test_mistakes_in_the_file_are_one_line_that_says_where(
    tmp_path: Path, change: tuple[str, str], reason: str
) -> None:
    path = tmp_path / "nodes.yaml"
    path.write_text(BYZPY_CONFIG.replace(*change, 1))

    with pytest.raises(ByzflowError) as caught:
        config.load(path, note=lambda line: None)
    assert re.search(reason, str(caught.value))
    assert "\n" not in str(caught.value)


def test_json_needs_no_yaml_and_yaml_names_the_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "yaml", None)
    assert config.load(write_settings(make_star_settings(9000), tmp_path / "nodes.json")).server.port == 9000
    with pytest.raises(SpecError, match=r"pip install pyyaml.*JSON"):
        config.load(EXAMPLE)
    (tmp_path / "torn.json").write_text('{"run": ')
    with pytest.raises(SpecError, match="line 1, column 9: invalid JSON"):
        config.load(tmp_path / "torn.json")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["--role", "worker"], "--role worker needs --worker-id"),
        (["--role", "worker", "--worker-id", "7"], r"no id 7.*0, 1, 2, 3"),
        (["--role", "server", "--worker-id", "1"], "a server has no id"),
        (["--role", "peer", "--node-id", "0"], r"no id 0.*none"),
        (["--role", "server", "--keys", "nowhere"], "nowhere has no own.key"),
    ],
)
def test_mistakes_on_the_command_line_are_one_line_and_exit_code_2(arguments: list[str], reason: str) -> None:
    result = subprocess.run(
        [preloaded_python(), str(EXAMPLE.with_name("ps_node.py")), "--config", str(EXAMPLE), *arguments],
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=900,
    )
    assert result.returncode == 2
    assert re.search(reason, result.stderr)
    assert "Traceback" not in result.stderr


@pytest.mark.sweep(quick=5)
@pytest.mark.parametrize(
    ("changes", "id", "reason"),
    [
        ([], "7", r"unknown node 7.*server, 0, 1, 2, 3"),
        (
            ["attack.knowledge=omniscient"],
            "0",
            r"attack.knowledge: `byzflow node`.*own",
        ),
        (["federation.ledger=kept"], "0", r"federation.ledger: `byzflow node`"),
        (["federation.lockstep=true"], "0", r"federation.lockstep: `byzflow node`"),
        (["federation.topology=cluster"], "0", r"federation.topology: `byzflow node`"),
        (["federation.topology=ring"], "1", r"node 1 .*host and port"),
        (["federation.program=nowhere:mine"], "0", "federation.program: cannot import nowhere:mine"),
    ],
)
def test_settings_unsupported_by_byzflow_node_are_errors(changes: list[str], id: str, reason: str) -> None:
    options = [part for change in changes for part in ("--set", change)]
    result = CliRunner().invoke(command, [str(EXAMPLE.with_name("star.toml")), "--id", id, *options])
    assert re.search(reason, str(result.exception))


def test_two_nodes_need_two_addresses(tmp_path: Path) -> None:
    raw_config = make_gossip_settings(honest=3)
    raw_config["nodes"]["addresses"][2] = raw_config["nodes"]["addresses"][1]
    with pytest.raises(SpecError, match=r"nodes\.addresses: 2 .*127\.0\.0\.1:\d+"):
        make_deployment_from_settings(raw_config)


def test_peers_keep_only_their_last_checkpoint_and_say_so(tmp_path: Path) -> None:
    raw_config = make_gossip_settings(honest=3, federation={"checkpoint": str(tmp_path), "keep_checkpoints": True})
    with pytest.raises(SpecError, match=r"federation\.keep_checkpoints: .* needs a server"):
        make_deployment_from_settings(raw_config)
