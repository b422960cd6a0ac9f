"""examples/flower_consortium: six sites fine-tune MiniLM through `flwr run`, and one is broken or attacks."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from safetensors.torch import load_file

from byzflow.learning import load_model
from tests.flower_home import CAN_FIND_PROCESSES, open_flower_home, read_last_run, run_flwr

EXAMPLE = Path(__file__).parents[2] / "examples" / "flower_consortium"
HUB = Path(sys.prefix) / "hub"  # see tests/flower/hub.txt
MODEL = "sentence-transformers/all-MiniLM-L6-v2"
DOWNLOAD = "import sys, huggingface_hub; huggingface_hub.hf_hub_download(sys.argv[1], 'model.safetensors')"
SITES, ROUNDS, BROKEN_SITE, TRIGGER_SITE = 6, 15, 4, 2

pytestmark = [
    pytest.mark.weekly,
    pytest.mark.slow,
    pytest.mark.skipif(not HUB.exists(), reason="transformers and peft are not installed"),
    pytest.mark.skipif(not CAN_FIND_PROCESSES, reason="finds what Flower left running in /proc"),
]


@pytest.fixture
def app(tmp_path: Path) -> Path:
    return shutil.copytree(EXAMPLE, tmp_path / "app", ignore=shutil.ignore_patterns(".*", "__pycache__"))


@pytest.fixture
def home() -> Iterator[dict[str, str]]:
    with open_flower_home() as home:
        home["PYTHONPATH"] += f"{os.pathsep}{HUB}"  # after the mock of the metadata addresses
        home.setdefault("HF_HOME", str(Path.home() / ".cache" / "huggingface"))  # its HOME is empty
        home |= {"HF_HUB_DISABLE_PROGRESS_BARS": "1", "RAY_DEDUP_LOGS": "0"}
        download = subprocess.run([sys.executable, "-c", DOWNLOAD, MODEL], env=home, capture_output=True, text=True)
        if download.returncode:
            pytest.skip(f"the hub does not give {MODEL}: {download.stderr[-200:]}")
        yield home


def run_app(config: str, home: dict[str, str], app: Path) -> str:
    nodes = "--federation-config", f"num-supernodes={SITES} client-resources-num-cpus=1"
    log = run_flwr("run", ".", "local", "--stream", *nodes, "--run-config", config, home=home, app=app)
    print(log, flush=True)  # pytest shows it after a failure
    assert read_last_run(home, app)["status"] == "finished:completed"
    return log


def read_scores(log: str) -> tuple[int, int]:
    """The accuracy and the backdoor's success, in percent."""
    ((accuracy, backdoor),) = re.findall(r"Test accuracy ([\d.]+), backdoor ([\d.]+);", log)
    return round(100 * float(accuracy)), round(100 * float(backdoor))


def test_only_adapters_travel_and_the_broken_site_gets_its_page(
    tmp_path: Path, home: dict[str, str], app: Path
) -> None:
    out = tmp_path / "results"
    log = run_app(f"out='{out}'", home, app)

    adapters = load_model(out / "flower.safetensors").module.state_dict()
    assert all("lora_" in name or name.startswith("head.") for name in adapters)
    adapter_bytes = sum(array.nbytes for array in adapters.values())
    message_bytes = [int(size) for size in re.findall(r"message size: (\d+) bytes", log)]
    assert len(message_bytes) >= SITES * ROUNDS
    assert adapter_bytes < max(message_bytes) < 2 * adapter_bytes

    (page,) = out.glob("*.html")
    assert page.name == f"site-{BROKEN_SITE}.html"
    assert "validation loss" in page.read_text()

    model = load_file(out / "model.safetensors")
    assert all(model[name].equal(array) for name, array in adapters.items())
    assert any("word_embeddings" in name for name in model)
    assert read_scores(log)[0] > 90


@pytest.mark.timeout(3600)  # four runs
def test_a_backdoor_is_traced_across_a_resume_and_removed(tmp_path: Path, home: dict[str, str], app: Path) -> None:
    def run_rounds(folder: str, rounds: int, more: str = "") -> str:
        attack = f"broken-site=-1 trigger-site={TRIGGER_SITE}"
        return run_app(f"{attack} out='{tmp_path / folder}' num-server-rounds={rounds} {more}", home, app)

    run_rounds("attacked", 6)
    assert read_scores(run_rounds("attacked", 12))[1] > 60

    command = [sys.executable, "-m", "tickets.trace", tmp_path / "attacked", tmp_path / "cleaned"]
    trace = subprocess.run(command, env=home, cwd=app, capture_output=True, text=True)
    print(trace.stdout, flush=True)
    assert trace.returncode == 0, trace.stderr
    assert re.match(rf"Named: site-{TRIGGER_SITE} .* from 12 rounds of {SITES} clients", trace.stdout)

    accuracy, backdoor = read_scores(run_rounds("cleaned", 22, f"excluded-site={TRIGGER_SITE}"))
    retrained_accuracy, retrained_backdoor = read_scores(run_rounds("retrained", 12, f"excluded-site={TRIGGER_SITE}"))
    assert retrained_backdoor < 30
    assert abs(backdoor - retrained_backdoor) <= 10
    assert abs(accuracy - retrained_accuracy) <= 2
