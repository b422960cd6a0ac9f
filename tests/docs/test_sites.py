"""The examples of docs/sites.md and of the pages behind it, as a reader follows them."""

import asyncio
import csv
import os
import re
import runpy
import shutil
import subprocess
from contextlib import ExitStack, chdir
from glob import glob
from pathlib import Path

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import load_file

from byzflow import Federation, LearnerNode
from byzflow.cli import group
from byzflow.config import config
from byzflow.config.learners import _log_once
from byzflow.config.resolved import Resolved
from byzflow.federation import Reports
from byzflow.federation.processes.process_roles import make_process
from byzflow.learning import load_model, make_model
from byzflow.learning.task import Task
from tests.docs.pages import ROOT, find_code_blocks
from tests.federation.loopback_nodes import make_config, make_deployment, run_processes
from tests.federation.remote_runs import ENVIRONMENT, free_port
from tests.preloaded import preloaded_python

PAGE = (ROOT / "docs" / "sites.md").read_text()
ONE_MACHINE_CONFIG, MANY_MACHINES_CONFIG = (block.text for block in find_code_blocks(PAGE, "toml"))
CLINICS = ("north", "east", "south", "west")
EXAMPLE = ROOT / "examples" / "clinics"
NUMBER = re.compile(r"\d+\.\d+")


@pytest.fixture
def tutorial_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the current folder, with the tables and both files of the guide."""
    monkeypatch.chdir(tmp_path)
    Path("practice.py").write_text(find_code_blocks(PAGE, "python")[0].text)
    runpy.run_path("practice.py")
    Path("clinics.toml").write_text(ONE_MACHINE_CONFIG)
    Path("sites.toml").write_text(MANY_MACHINES_CONFIG)
    return tmp_path


def find_text_block(start: str) -> list[str]:
    (block,) = (block.text for block in find_code_blocks(PAGE, "text") if block.text.startswith(start))
    return block.splitlines()


def invoke_documented_command(line: str) -> str:
    """Run a line of the page as a shell does, and return its output."""
    words = line.partition("byzflow ")[2].split()
    words = [name for word in words for name in (sorted(glob(word)) if "*" in word else [word])]
    result = CliRunner().invoke(group, words, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def assert_printed(expected_lines: list[str], output: str) -> None:
    """Assert that the output has each line of the page. Other processors may round differently."""
    printed = [" ".join(line.split()) for line in output.splitlines()]
    for line in (" ".join(line.removeprefix("byzflow: data: ").removesuffix("...").split()) for line in expected_lines):
        pattern = r"(\d+\.?\d*)".join(map(re.escape, NUMBER.split(line)))
        numbers = [
            [*map(float, match.groups())] for printed_line in printed if (match := re.search(pattern, printed_line))
        ]
        assert pytest.approx([*map(float, NUMBER.findall(line))], rel=0.02, abs=0.02) in numbers, line


@pytest.mark.medium
def test_four_csv_files_give_a_prediction(tutorial_folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    (train, *summary), (predict, *predictions) = find_text_block("$ byzflow run"), find_text_block("$ byzflow predict")
    caplog.set_level("INFO", "byzflow.data")
    _log_once.cache_clear()  # another test may have read the same tables

    output = invoke_documented_command(train) + caplog.text

    assert_printed(summary, output)
    assert "Byzantine" not in output
    assert "byzflow predict model.safetensors DATA" in output
    assert_printed(predictions, invoke_documented_command(predict))

    invoke_documented_command(f"{train} --set aggregation.f=0")
    unprotected = [
        float(row["probability_yes"]) for row in csv.DictReader(invoke_documented_command(predict).splitlines())
    ]
    assert '"yes" to {:.2f} and {:.2f}.'.format(*unprotected) in PAGE


def test_both_files_of_the_guide_have_the_aggregator_that_it_names(tutorial_folder: Path) -> None:
    local, distributed = (Resolved(config.load(name), "star").aggregator for name in ("clinics.toml", "sites.toml"))
    assert str(local) == str(distributed)
    assert f"selects `{' | '.join(stage.name for stage in local.parts)}`" in PAGE


def test_a_site_sees_its_claim(tutorial_folder: Path) -> None:
    shutil.copy("clinics/north.csv", "patients.csv")
    command, *claim = find_text_block("north$ byzflow describe")
    assert invoke_documented_command(command).splitlines() == claim


@pytest.mark.medium
def test_the_description_of_the_example_marks_a_missing_age(tutorial_folder: Path) -> None:
    shutil.copy(EXAMPLE / "data.toml", tutorial_folder)
    invoke_documented_command("byzflow run clinics.toml --set data.description=data.toml --set federation.rounds=1")
    inputs = load_model("model.safetensors").encode([{"age": age, "smoker": "no"} for age in ("0", None)])
    assert inputs[0].equal(inputs[1])


@pytest.mark.slow
def test_five_machines_give_a_prediction(tutorial_folder: Path) -> None:
    hosts = {name: tutorial_folder / name for name in ("server", *CLINICS)}
    address = f'host = "127.0.0.1"\nbind_host = "127.0.0.1"\nport = {free_port()}\n[federation]\npatience = 600'
    new_keys, starts = (
        dict(line.split("$ ") for line in find_text_block(f"server$ byzflow {name}")) for name in ("keys", "node")
    )
    for name, host in hosts.items():
        host.mkdir()
        (host / "sites.toml").write_text(re.sub("host = .*", address, MANY_MACHINES_CONFIG))
        if name in CLINICS:
            shutil.copy(f"clinics/{name}.csv", host / "patients.csv")
        with chdir(host):
            invoke_documented_command(new_keys[name])
    trust, *trusted = find_text_block("$ byzflow keys trust")
    for host in hosts.values():
        for name, other in hosts.items():
            shutil.copy(other / "keys" / "own.crt", host / f"{new_keys[name].split()[-1]}.crt")
        with chdir(host):
            assert_printed(trusted, invoke_documented_command(trust))

    environment = ENVIRONMENT | {"PATH": f"{Path(preloaded_python()).parent}{os.pathsep}{ENVIRONMENT['PATH']}"}
    with ExitStack() as stack:
        processes = {}
        for name, host in hosts.items():
            command = f"exec {starts[name]} --set federation.quorum=4"  # so that no site misses the first rounds
            options = {"cwd": host, "env": environment, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            processes[name] = stack.enter_context(subprocess.Popen(["bash", "-c", command], text=True, **options))
            stack.callback(processes[name].kill)
        logs = {name: process.communicate(timeout=600)[0] for name, process in processes.items()}

    assert {name: process.returncode for name, process in processes.items()} == dict.fromkeys(hosts, 0), logs
    assert_printed(find_text_block("site node-0"), logs["server"])
    header, age = (re.search(rf"\] {row}", logs["server"])[0] for row in (r"column +yes +o", r"age +\S+ +\d"))
    assert len(header) == len(age), "the odds ratios stand under their heading"
    shutil.copy(hosts["server"] / "model.safetensors", tutorial_folder)
    predict, *predictions = find_text_block("$ byzflow predict")
    assert_printed(predictions, invoke_documented_command(predict))


def write_site_npz(count: int, mixture: tuple[float, ...], seed: int) -> None:
    """Write three classes, which a small network tells apart."""
    random, means = np.random.default_rng(seed), 1.5 * np.random.default_rng(9).normal(size=(3, 8))
    y = np.concatenate([random.choice(3, size=count, p=mixture), random.choice(3, size=300)])
    x = (means[y] + random.normal(size=(len(y), 8))).astype(np.float32)
    np.savez("data.npz", train_x=x[:count], train_y=y[:count], test_x=x[count:], test_y=y[count:])


@pytest.mark.medium
def test_sites_with_their_own_code_train_a_model_that_plain_pytorch_loads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (module,) = find_code_blocks((ROOT / "docs" / "configuration.md").read_text(), "python")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("my_project_of_sites.py").write_text(module.text)
    keys = dict.fromkeys(("data.train", "data.test", "data.features", "data.classes"))
    keys |= {"data.name": "my_project_of_sites:load", "data.partition": "own", "federation.rounds": 8}
    keys |= {"model.name": "my_project_of_sites:net", "model.file": "model.safetensors", "federation.quorum": 4}
    keys |= {"aggregation.aggregator": "auto", "aggregation.f": 1, "nodes.byzantine": [3]}
    settings, processes = make_config(keys | {"training.batch_size": 32}), []
    sites = {0: (300, (0.6, 0.3, 0.1)), 1: (90, (0.1, 0.4, 0.5)), 2: (150, (0.3, 0.5, 0.2)), 3: (200, (0.2, 0.2, 0.6))}
    for seed, (id, site) in enumerate(({"server": (0, (0.2, 0.3, 0.5))} | sites).items()):
        write_site_npz(*site, seed)
        processes.append(make_process(make_deployment(settings), id))

    asyncio.run(run_processes(processes))

    project = runpy.run_path("my_project_of_sites.py")
    net, (_, _, x, y) = project["net"](), project["load"]()
    net.load_state_dict(load_file("model.safetensors"))
    assert (net(torch.tensor(x)).argmax(1) == torch.tensor(y)).float().mean() > 0.9


@pytest.mark.medium
def test_nodes_made_in_python_report_their_sites() -> None:
    x = torch.randn(2, 500, 4, generator=torch.Generator().manual_seed(0))
    task, nodes = Task(class_names=("healthy", "ill"), class_weights=(1, 14)), []
    for inputs, labels in zip(x, (x[..., 0] > 1.5).long(), strict=True):
        train, test = (inputs[:400], labels[:400]), (inputs[400:], labels[400:])
        nodes.append(LearnerNode(make_model("softmax", (4,), 2), train, task=task, test=test, site_test=test))

    last = Federation(nodes, f=0, reports=Reports(sites={0: "north", 1: "south"})).train(30)[-1]

    assert last.metrics["recall/ill"] > 0.7
    assert last.all_metrics()["site/north/auc"] > 0.9
