"""`training.device` on a machine without the device that it names. tests/devices has the runs on a GPU."""

import asyncio
import json

import pytest
import torch
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.config import config, device, schemas
from byzflow.errors import SpecError
from byzflow.experiments import trainer
from byzflow.experiments.identity import compute_run_id
from byzflow.experiments.plan import read_plan
from byzflow.experiments.store import Store

RUN_CONFIG = """
federation = {rounds = 2}
nodes = {count = 4}
data = {name = "synthetic", train = 80, test = 20, features = 4}
model = {name = "softmax"}
"""
SWEEP = '[sweep.mean]\n"federation.seed" = [0]\n'


def write_config(folder, text=RUN_CONFIG, name="run.toml"):
    (folder / name).write_text(text)
    return str(folder / name)


@pytest.mark.parametrize(
    ("command", "text"),
    [(["run"], RUN_CONFIG), (["node", "--id", "0"], RUN_CONFIG), (["sweep", "--on", "thread:"], RUN_CONFIG + SWEEP)],
)
@pytest.mark.parametrize("name", ["cuda:99", "the big one"])
def test_a_missing_device_ends_a_command_in_one_line(tmp_path, command, text, name):
    result = CliRunner().invoke(group, [*command, write_config(tmp_path, text), "--set", f"training.device={name}"])
    assert (result.exit_code, result.stdout) == (2, "")
    assert "training.device: " in result.stderr.splitlines()[-1]
    assert name in result.stderr.splitlines()[-1]


def test_auto_without_such_a_gpu_says_so_and_changes_nothing(tmp_path):
    arguments = ["run", write_config(tmp_path), "--json"]
    plain, auto = (CliRunner().invoke(group, arguments + more) for more in ([], ["--set", "training.device=auto:99"]))
    assert "training on cpu" in auto.stderr
    assert "training on" not in plain.stderr
    assert json.loads(auto.stdout)["metrics"] == json.loads(plain.stdout)["metrics"]


def test_a_sweep_is_checked_without_its_device_and_has_one(tmp_path):
    path = write_config(tmp_path, RUN_CONFIG + SWEEP)
    plan = read_plan(path, ["training.device=cuda:99"])
    plan.check()
    assert compute_run_id(plan.runs[0].config) == compute_run_id(read_plan(path).runs[0].config)
    with pytest.raises(SpecError, match=r"sweep\.mean\.training\.device"):
        read_plan(write_config(tmp_path, RUN_CONFIG + SWEEP + '"training.device" = ["cpu", "auto"]'))
    with pytest.raises(SpecError, match="cuda:99"):
        trainer.train_for_peer(plan.runs[0].config.as_dict())


@pytest.mark.parametrize(
    ("name", "options", "problem"), [("cpu", {"num_gpus": 0.5}, "--need GPU"), ("cuda", {}, "--need GPU=")]
)
def test_ray_holds_no_gpu_idle_and_hides_none(tmp_path, name, options, problem):
    runs = read_plan(write_config(tmp_path, RUN_CONFIG + SWEEP), [f"training.device={name}"]).runs
    with Store(tmp_path / "runs.db") as store, pytest.raises(SpecError, match=f"training.device: .*{problem}"):
        asyncio.run(trainer.run_sweep(runs, store, "ray:", None, print, options))


@pytest.mark.parametrize(
    ("backend", "name", "expected", "share"),
    [
        ("ray:", None, None, None),
        ("ray:", "cuda", "cuda", 0.25),
        ("ray:", "auto:1", "auto", 0.25),
        ("cuda:0", None, "auto", None),
        ("thread:", None, None, None),
    ],
)
def test_the_workers_of_nodes_use_the_gpu_that_they_hold(tmp_path, monkeypatch, backend, name, expected, share):
    monkeypatch.setattr(device, "list_gpus", lambda: [torch.device("cuda", 0)])
    settings = config.load(write_config(tmp_path), [f"nodes.backend={backend}"]).on_device(name)
    assert device.place_on_backend(settings)[0].training.device == expected
    assert schemas.find_schema(settings)(settings).state.policy.worker_options.get("num_gpus") == share


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"number_of_clients": 4, "device": "cpu", "gpu_index": 1}, None),
        ({"number_of_clients": 4, "device": "cuda"}, "auto"),
        ({"number_of_clients": 4, "device": "cuda", "gpu_index": 1}, "auto:1"),
        ({"benchmark_config": {"device": "cpu"}}, None),
        ({"benchmark_config": {"device": "cuda"}}, "auto"),
        ({"benchmark_config": {"device": "cuda:2"}}, "auto:2"),
    ],
)
def test_the_files_of_red_and_byzfl_name_a_gpu_and_run_without_one(tmp_path, keys, expected):
    notes = []
    data = config.load_raw(write_config(tmp_path, json.dumps(keys), "config.json"), note=notes.append)
    assert (data["training"].get("device"), notes) == (expected, [])
