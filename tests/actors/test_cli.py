"""`byzflow keys`, `byzflow actor-server` and `byzflow doctor --connect`, as programs."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner, Result

import byzflow
from byzflow.actors import resolve
from byzflow.cli import group

SWEEP = """
federation.rounds = 1
nodes.count = 3
data = {name = "synthetic", train = 60, test = 20}
model.name = "softmax"
sweep.each."aggregation.aggregator" = ["median"]
"""


def invoke_cli(*arguments: str) -> Result:
    return CliRunner().invoke(group, arguments)


@contextmanager
def run_server_process(*options: str) -> Iterator[tuple[str, subprocess.Popen[str]]]:
    program = "from byzflow.cli import main; main()"
    command = [sys.executable, "-c", program, "actor-server", "--listen", "tcp://127.0.0.1:0", *options]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
        try:
            assert process.stdout is not None
            yield process.stdout.readline().split()[2].rstrip(","), process
        finally:
            process.kill()


@pytest.mark.slow
def test_client_and_server_authenticate_by_keys(tmp_path: Path) -> None:
    client_keys, server_keys = str(tmp_path / "here"), str(tmp_path / "there")
    for name in (client_keys, server_keys):
        assert invoke_cli("keys", "new", Path(name).name, "--dir", name).exit_code == 0
    assert invoke_cli("keys", "trust", "lab", f"{server_keys}/own.crt", "--dir", client_keys).exit_code == 0
    with run_server_process("--keys", server_keys) as (url, _):  # which does not trust this side yet
        result = invoke_cli("doctor", "--connect", url, "--keys", client_keys)
        assert result.exit_code == 1
        assert "not trust this side" in " ".join(result.output.split())
    assert invoke_cli("keys", "trust", "desk", f"{client_keys}/own.crt", "--dir", server_keys).exit_code == 0
    assert json.loads(invoke_cli("keys", "list", "--dir", server_keys, "--json").stdout).keys() == {"desk"}
    for folder in ("open", "private"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "table.csv").write_text("x,label\n" + "".join(f"{k % 7}.5,{k % 2}\n" for k in range(80)))
    with run_server_process(
        "--keys", server_keys, "--data-folder", str(tmp_path / "open"), "--data-folder", client_keys
    ) as (url, process):
        result = invoke_cli("doctor", "--connect", url, "--keys", client_keys, "--json")
        assert result.exit_code == 0, result.output
        assert "answers in" in json.loads(result.stdout)["checks"][0]["detail"]

        async def main() -> torch.Tensor:
            worker = resolve(url, keys=client_keys)
            await worker.start("w")
            rows = torch.arange(15.0).reshape(5, 3)
            try:
                value: torch.Tensor = await worker.call(byzflow.aggregate, ("krum", rows), {"f": 1})
                return value
            finally:
                await worker.close()

        assert torch.equal(asyncio.run(main()), byzflow.aggregate("krum", torch.arange(15.0).reshape(5, 3), f=1))
        (tmp_path / "sweep.toml").write_text(SWEEP)
        sweep_result = invoke_cli(
            "sweep", str(tmp_path / "sweep.toml"), "--on", url, "--keys", client_keys, "--jobs", "1", "--json"
        )
        assert sweep_result.exit_code == 0, sweep_result.output
        assert json.loads(sweep_result.stdout)["accuracy"] > 0
        for folder in ("open", "private"):
            settings = [line for line in SWEEP.splitlines() if not line.startswith("data")]
            (tmp_path / folder / "sweep.toml").write_text(
                "\n".join(['data.name = "table.csv"', 'data.person = "row"', *settings])
            )
            sweep_result = invoke_cli(
                "sweep", str(tmp_path / folder / "sweep.toml"), "--on", url, "--keys", client_keys, "--jobs", "1"
            )
            assert ("does not let clients read" in sweep_result.output) == (folder == "private"), sweep_result.output
            assert (sweep_result.exit_code == 0) == (folder == "open"), sweep_result.output
        process.send_signal(signal.SIGINT)
        assert process.wait(300) == 0


@pytest.mark.sweep(quick=9)
@pytest.mark.parametrize(
    ("arguments", "pattern"),
    [
        (("actor-server", "--listen", "tcp://0.0.0.0:0"), "not this host.*keys=DIR"),
        (("actor-server", "--listen", "7000"), "invalid address '7000'"),
        (("actor-server", "--keys", "nowhere"), "has no own.key and own.crt"),
        (("actor-server", "--ucx"), "trusted_fabric=True"),
        (("keys", "new", "a b"), "invalid name"),
        (("keys", "list", "--dir", "nowhere"), "nowhere.*not a folder"),
        (("sweep", "x.toml", "--need", "CPU=2"), "--need.*ray:.*got --on process:"),
        (("sweep", "x.toml", "--on", "ray:", "--need", "CPU=two"), "--need.*NAME=AMOUNT.*above 0"),
        (("sweep", "x.toml", "--on", "ray:", "--need", "GPU=1.5"), "whole number of GPU.*got 1.5"),
        (("sweep", "x.toml", "--on", "ray:", "--need", "gpu=1e-5"), "at least 0.0001 GPU"),
        (("sweep", "x.toml", "--on", "ray:", "--need", "memory=4"), "unit.*memory=4GB"),
        (("sweep", "x.toml", "--on", "ray:", "--need", "memory=4XB"), "such as memory=4GB, got memory=4XB"),
        (("sweep", "x.toml", "--on", "ray:", "--need", "object_store_memory=9"), "cannot reserve object_store_memory"),
        (("sweep", "x.toml", "--on", "ray:", "--need", "CPU=1", "--need", "cpu=2"), "names CPU twice"),
        (("sweep", "x.toml", "--keys", "keys"), "--keys.*tcp:.*got --on process:"),
        (("keys", "trust", "x", "nothing.crt"), "nothing.crt.*No such file"),
    ],
)
def test_usage_errors_are_one_line(arguments: tuple[str, ...], pattern: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    result = invoke_cli(*arguments)
    assert result.exit_code == 2
    assert re.search(pattern, result.stderr)
    assert result.stderr.count("\n") == 1
