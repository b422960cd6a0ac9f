"""examples/flower_language and examples/flower_images: pretrained models of the hub, while two clients lie."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

EXAMPLES = Path(__file__).parents[2] / "examples"
HUB = Path(sys.prefix) / "hub"  # see tests/flower/hub.txt
TRIALS = {  # example -> its model, and options that make it short
    "flower_images": ("microsoft/resnet-18", ["--run-config", "num-server-rounds=3"]),
    "flower_language": (
        "distilbert/distilgpt2",
        ["--clients", "3", "--f", "1", "--run-config", "num-server-rounds=1 local-steps=3 batch-size=4"],
    ),
}
# One process for both, because importing transformers takes longer than their training.
TRY_ALL = """
import json, sys
from click.testing import CliRunner
from transformers import AutoConfig
from byzflow.cli import group

for example, model, arguments in json.loads(sys.argv[1]):
    try:
        AutoConfig.from_pretrained(model)
    except Exception as error:
        print(json.dumps([example, None, f"the hub does not give {model}: {error!r:.200}"]))
    else:
        done = CliRunner().invoke(group, arguments, catch_exceptions=False)
        print(json.dumps([example, done.exit_code, done.output if done.exit_code else done.stdout]))
"""

pytestmark = [
    pytest.mark.weekly,
    pytest.mark.slow,
    pytest.mark.skipif(not HUB.exists(), reason="transformers and peft are not installed"),
]


@pytest.fixture(scope="module")
def try_command_results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, tuple[int | None, str]]:
    """The exit code and the output of `byzflow try` for each example. The code is None without its model."""
    common = ["--attack", "sign_flip(scale=4)", "--json", "--out", str(tmp_path_factory.mktemp("try"))]
    common += ["--aggregator", "arc | caf"]
    jobs = [(name, model, ["try", str(EXAMPLES / name), *common, *more]) for name, (model, more) in TRIALS.items()]
    environment = os.environ | {"PYTHONPATH": str(HUB), "HF_HUB_DISABLE_PROGRESS_BARS": "1"}
    command = [sys.executable, "-c", TRY_ALL, json.dumps(jobs)]
    run = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert run.returncode == 0, run.stderr
    return {name: (code, output) for name, code, output in map(json.loads, run.stdout.splitlines())}


def read_accuracies_or_skip(code: int | None, output: str) -> list[float]:
    if code is None:
        pytest.skip(output)
    assert code == 0, output
    return [cell["accuracy"] for cell in json.loads(output)["cells"]]


def test_a_pretrained_image_network(try_command_results: dict[str, Any]) -> None:
    unprotected, protected = read_accuracies_or_skip(*try_command_results["flower_images"])
    assert protected > 0.7
    assert unprotected < 0.3


def test_a_language_model_with_lora(try_command_results: dict[str, Any]) -> None:
    unprotected, protected = read_accuracies_or_skip(*try_command_results["flower_language"])
    assert protected > unprotected + 0.2
