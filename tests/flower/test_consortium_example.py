"""examples/flower_consortium: six sites fine-tune a pretrained MiniLM through `flwr run`, and one is broken."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from safetensors.torch import load_file

from byzflow.learning import load_model
from tests.flower_home import CAN_FIND_PROCESSES, open_flower_home, read_last_run, run_flwr

EXAMPLE = Path(__file__).parents[2] / "examples" / "flower_consortium"
HUB = Path(sys.prefix) / "hub"  # see tests/flower/hub.txt
MODEL = "sentence-transformers/all-MiniLM-L6-v2"
DOWNLOAD = "import sys, huggingface_hub; huggingface_hub.hf_hub_download(sys.argv[1], 'model.safetensors')"
SITES, ROUNDS, BROKEN_SITE = 6, 15, 4

pytestmark = [
    pytest.mark.weekly,
    pytest.mark.slow,
    pytest.mark.skipif(not HUB.exists(), reason="transformers and peft are not installed"),
    pytest.mark.skipif(not CAN_FIND_PROCESSES, reason="finds what Flower left running in /proc"),
]


def test_only_adapters_travel_and_the_broken_site_gets_its_page(tmp_path: Path) -> None:
    app = shutil.copytree(EXAMPLE, tmp_path / "app", ignore=shutil.ignore_patterns(".*", "__pycache__"))
    out = tmp_path / "results"
    with open_flower_home() as home:
        home["PYTHONPATH"] += f"{os.pathsep}{HUB}"  # after the mock of the metadata addresses
        home.setdefault("HF_HOME", str(Path.home() / ".cache" / "huggingface"))  # its HOME is empty
        home |= {"HF_HUB_DISABLE_PROGRESS_BARS": "1", "RAY_DEDUP_LOGS": "0"}
        download = subprocess.run([sys.executable, "-c", DOWNLOAD, MODEL], env=home, capture_output=True, text=True)
        if download.returncode:
            pytest.skip(f"the hub does not give {MODEL}: {download.stderr[-200:]}")
        nodes = "--federation-config", f"num-supernodes={SITES} client-resources-num-cpus=1"
        log = run_flwr("run", ".", "local", "--stream", *nodes, "--run-config", f"out='{out}'", home=home, app=app)
        print(log)  # pytest shows it after a failure
        assert read_last_run(home, app)["status"] == "finished:completed"

    adapters = load_model(out / "flower.safetensors").module.state_dict()
    assert all("lora_" in name or name.startswith("head.") for name in adapters)
    adapter_bytes = sum(array.nbytes for array in adapters.values())
    message_bytes = [int(size) for size in re.findall(r"message size: (\d+) bytes", log)]
    assert len(message_bytes) >= SITES * ROUNDS
    assert adapter_bytes < max(message_bytes) < 2 * adapter_bytes

    ((node, partition),) = re.findall(r"suspect: node (\d+) \(self-reported: partition-id=(\d+)\)", log)
    assert int(partition) == BROKEN_SITE
    (page,) = out.glob("*.html")
    assert page.name == f"node-{node}.html"
    assert "validation loss" in page.read_text()

    model = load_file(out / "model.safetensors")
    assert all(model[name].equal(array) for name, array in adapters.items())
    assert any("word_embeddings" in name for name in model)
    (accuracy,) = re.findall(r"Test accuracy ([\d.]+);", log)
    assert float(accuracy) > 0.9
