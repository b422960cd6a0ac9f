"""The examples of docs/sites.md and docs/federation_remote.md, as a reader follows them."""

from __future__ import annotations

import csv
import os
import re
import shutil
import subprocess
from contextlib import ExitStack
from glob import glob
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from byzflow.cli import group
from tests.docs.pages import ROOT, blocks
from tests.federation.remote_runs import ENVIRONMENT, free_port
from tests.preloaded import preloaded_python

SITES = {
    "site-0": (300, (0.6, 0.3, 0.1)),
    "site-1": (90, (0.1, 0.4, 0.5)),
    "site-2": (150, (0.3, 0.5, 0.2)),
    "site-3": (200, (0.2, 0.2, 0.6)),
}
"""Samples of each site, and its mixture of classes. The last site is malicious."""


def data(folder: Path, count: int, mixture: tuple[float, ...], seed: int) -> None:
    """Three classes, which a small network tells apart; the server has samples to test alone."""
    random, means = np.random.default_rng(seed), 1.5 * np.random.default_rng(9).normal(size=(3, 8))
    y = np.concatenate([random.choice(3, size=count, p=mixture), random.choice(3, size=300)])
    x = (means[y] + random.normal(size=(len(y), 8))).astype(np.float32)
    np.savez(folder / "data.npz", train_x=x[:count], train_y=y[:count], test_x=x[count:], test_y=y[count:])


def write_patients(path: Path, ages: list[int], columns: list[str]) -> None:
    """Write patients that are ill from the age of 55 on. Each fifth one has no cholesterol."""
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, columns, extrasaction="ignore")
        writer.writeheader()
        for row, age in enumerate(ages):
            cells = {"age": age, "sex": ("male", "female")[row % 2], "chest_pain": ("typical", "none")[row % 3 > 0]}
            cells |= {"cholesterol": 180 + row * 37 % 90 if row % 5 else "", "disease": "yes" if age >= 55 else "no"}
            writer.writerow(cells | {"patient_id": f"{1000 * age + row:06}"})


def test_four_csv_files_give_a_prediction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    page = (ROOT / "docs" / "sites.md").read_text().partition("## Give each site its own machine")[0]
    table, session = (block.text.splitlines() for block in blocks(page, "text"))
    settings, protection = blocks(page, "toml")
    monkeypatch.chdir(tmp_path)
    Path("clinics.toml").write_text(f"{settings.text}\n{protection.text}")
    Path("clinics").mkdir()
    columns = table[0].split(",")
    for site in range(4):
        ages = np.random.default_rng(site).integers(30, 80, 60).tolist()
        write_patients(Path(f"clinics/clinic_{site}.csv"), ages, columns[site:] + columns[:site])
    write_patients(Path("new.csv"), [32, 40, 78], columns[:-1])

    results = [CliRunner().invoke(group, line.split()[2:], catch_exceptions=False) for line in session[:2]]

    assert [result.exit_code for result in results] == [0, 0]
    assert all(f"clinic_{site}" in results[0].output for site in range(4))
    assert "\ncoefficients: " in results[0].stdout
    assert "Byzantine" not in results[0].stdout
    assert "test_samples" in results[0].stdout
    assert "byzflow predict model.safetensors DATA" in results[0].output + caplog.text
    assert results[1].stdout.splitlines()[0] == session[2]
    assert [row["prediction"] for row in csv.DictReader(results[1].stdout.splitlines())] == ["no", "no", "yes"]


@pytest.mark.slow
def test_four_sites_train_a_model_that_plain_pytorch_loads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = (ROOT / "docs" / "federation_remote.md").read_text().partition("## Try it on one machine")[0]
    module, script = (block.text for block in blocks(page, "python"))
    (file,) = (block.text for block in blocks(page, "toml"))
    file = re.sub("host = .*\nport = .*", f'host = "127.0.0.1"\nbind_host = "127.0.0.1"\nport = {free_port()}', file)
    said = re.findall(r"^(server|site-\d)\$ (.*)", "".join(block.text for block in blocks(page, "text")), re.MULTILINE)
    lie = re.search(r"add `(.*?)` to its\s+command", page)
    assert lie
    hosts = {name: tmp_path / name for name in ("server", *SITES)}
    for seed, (name, host) in enumerate(hosts.items()):
        host.mkdir()
        (host / "hospital.py").write_text(module)
        (host / "sites.toml").write_text(file)
        data(host, *SITES.get(name, (0, (0.2, 0.3, 0.5))), seed)

    def done(host: str, command: str) -> None:
        """Run a command of `byzflow keys` as a shell does it in the host's folder."""
        monkeypatch.chdir(hosts[host])
        words = [name for word in command.split()[1:] for name in (sorted(glob(word)) if "*" in word else [word])]
        CliRunner().invoke(group, words, catch_exceptions=False)

    for host, command in said:
        if " keys new " in command:
            done(host, command)
    for host in hosts.values():
        for name, other in hosts.items():
            shutil.copy(other / "keys" / "own.crt", host / f"{name.replace('site', 'node')}.crt")
    trusts, starts = ({host: command for host, command in said if word in command} for word in (" trust ", " node "))
    for host in hosts:
        done(host, trusts[host if host == "server" else "site-0"])
    path = f"{Path(preloaded_python()).parent}{os.pathsep}{ENVIRONMENT['PATH']}"
    with ExitStack() as stack:
        running = {}
        for host in hosts:
            command = starts["server"] if host == "server" else starts["site-0"].replace("--id 0", f"--id {host[-1]}")
            running[host] = stack.enter_context(
                subprocess.Popen(
                    ["bash", "-c", f"exec {command}" + f" {lie[1]}" * (host == "site-3")],
                    cwd=hosts[host], env=ENVIRONMENT | {"PATH": path}, text=True,
                    stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                )
            )  # fmt: skip
            stack.callback(running[host].kill)
        told = {host: each.communicate(timeout=600)[0] for host, each in running.items()}
    assert {host: each.returncode for host, each in running.items()} == dict.fromkeys(hosts, 0), told
    assert "load_state_dict" in told["server"]
    found = subprocess.run(
        [preloaded_python(), "-c", script], cwd=hosts["server"], capture_output=True, text=True, timeout=300, check=True
    )
    assert float(found.stdout.split()[-1]) > 0.9
