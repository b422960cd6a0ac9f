"""Runs what the pages of this project show: fenced blocks, in order, in one namespace a page.

    ```python    is executed as it stands
    ```pycon     is a doctest: what it prints must be what the page says
    ```sh        is run line by line in bash, except for the lines that set a machine up

A page may use the names of `make_server_app_namespace()` without defining them: every ServerApp has them.
"""

import doctest
import os
import re
import subprocess
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest import mock

from byzflow.registry.plugins import GROUP, Registry, load_registry
from tests.metadata_mock import protect_children
from tests.ports import choose_lightning_port
from tests.preloaded import preloaded_python

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
FENCE = re.compile(r"^```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
SETUP_COMMANDS = ("make ", "pip ", "cd ", "flwr ")  # tested elsewhere, or a matter of the reader's machine

protect_children()  # pages also run without pytest


@dataclass(frozen=True)
class FencedBlock:
    """A fenced block: its language, its text, and the line of the page on which the text begins."""

    language: str
    text: str
    line: int


def find_code_blocks(page: str, *languages: str) -> list[FencedBlock]:
    """The fenced blocks of a page in these languages."""
    all_blocks = (FencedBlock(m[1], m[2], page.count("\n", 0, m.start(2)) + 1) for m in FENCE.finditer(page))
    return [block for block in all_blocks if block.language in languages]


def make_server_app_namespace() -> dict[str, Any]:
    """`grid`: seven clients, of whom 105 errs by far and 106 sends NaN. `arrays`: the model to start from.

    `context` is the ServerApp's, and `validation_loss` the reader's own function. `net` and `validation_loader`
    have their lowest cross-entropy where the honest clients lead.
    """
    import numpy as np
    import torch

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # what Flower's own dependencies deprecate
        from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
        from flwr.clientapp import ClientApp
        from flwr.serverapp import strategy  # noqa: F401

        from byzflow_flower import LocalGrid

    app = ClientApp()

    @app.train()
    def train(message: Message, context: Context) -> Message:
        model = message.content.array_records["arrays"]["weights"].numpy()
        offset = {5: 1e6, 6: np.nan}.get(int(context.node_config["partition-id"]), 0.0)
        content = {
            "arrays": ArrayRecord({"weights": Array((model + (1 - model) / 2 + offset).astype(np.float32))}),
            "metrics": MetricRecord({"num-examples": 10, "loss": 0.5}),
        }
        return Message(RecordDict(content), reply_to=message)

    @app.evaluate()
    def evaluate(message: Message, context: Context) -> Message:
        return Message(RecordDict({"metrics": MetricRecord({"num-examples": 10, "loss": 0.5})}), reply_to=message)

    class Net(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.weights = torch.nn.Parameter(torch.zeros(4))

        def forward(self, inputs: torch.Tensor) -> torch.Tensor:
            return (self.weights - inputs).square().sum(2)

    grid = LocalGrid(dict.fromkeys(range(100, 107), app))
    return {
        "net": Net(),
        "validation_loader": [(torch.tensor([[[1.0] * 4, [0.0] * 4]]), torch.tensor([1]))],
        "grid": grid,
        "arrays": ArrayRecord({"weights": Array(np.zeros(4, np.float32))}),
        "context": Context(1, 1, {}, RecordDict(), {}),
        "validation_loss": lambda model: np.square(model["weights"].numpy() - 1).sum(),
    }


def run_page_examples(page: Path) -> dict[str, Any]:
    """Execute a page's python and pycon blocks; its names afterwards. A doctest that differs fails an assertion."""
    with open_page(page) as (code_blocks, names):
        run_blocks(code_blocks, page, names)
    return names


@contextmanager
def open_page(page: Path) -> Iterator[tuple[list[FencedBlock], dict[str, Any]]]:
    """The python and pycon blocks of a page, and their namespace.

    Hooks that the page defines count as installed, as it tells its reader to do.
    """
    text = page.read_text()
    module = ModuleType(f"page_{page.stem}")
    sys.modules[module.__name__] = module  # dataclasses look their annotations up there
    names = module.__dict__
    code_blocks = find_code_blocks(text, "python", "pycon")
    if any("grid" in block.text or "Robust" in block.text for block in code_blocks):
        names.update(make_server_app_namespace())
    with mock.patch("byzflow.registry.spec.installed", side_effect=lambda: load_registry_with_plugin(module)):
        yield code_blocks, names


def load_registry_with_plugin(module: ModuleType) -> Registry:
    """What is installed, and this module as one more plugin."""
    hooks = tuple(value for name, value in vars(module).items() if name.startswith("byzflow_") and callable(value))
    return _load_registry_cached(module, hooks)


@cache
def _load_registry_cached(module: ModuleType, hooks: tuple[object, ...]) -> Registry:
    """Load the plugins anew only if the page has defined other hooks."""
    return load_registry((*entry_points(group=GROUP), EntryPoint(module.__name__, module.__name__, GROUP)))


def run_blocks(code_blocks: list[FencedBlock], page: Path, names: dict[str, Any]) -> None:
    """Execute blocks in a namespace."""
    runner = doctest.DocTestRunner(optionflags=doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE)
    report: list[str] = []
    for block in code_blocks:
        if block.language == "python":
            code = compile("\n" * (block.line - 1) + block.text, str(page), "exec", dont_inherit=True)
            exec(code, names)
        else:
            test = doctest.DocTestParser().get_doctest(block.text, {}, page.name, str(page), block.line - 1)
            test.globs = names
            runner.run(test, out=report.append, clear_globs=False)
    assert runner.failures == 0, "".join(report)


def list_shell_commands(page: Path) -> list[str]:
    """The shell commands of a page that show byzflow, one a line."""
    lines = (line for block in find_code_blocks(page.read_text(), "sh") for line in block.text.splitlines())
    return [line for line in lines if line.strip() and not line.startswith(("#", *SETUP_COMMANDS))]


def run_shell(command: str, folder: Path, preloaded: bool = False) -> subprocess.CompletedProcess[str]:
    """Run one command in a folder of its own, this environment's programs first."""
    programs = (preloaded_python(), sys.executable) if preloaded else (sys.executable,)
    path = os.pathsep.join([*(str(Path(program).parent) for program in programs), os.environ["PATH"]])
    environment = os.environ | {"PATH": path, "MPLBACKEND": "Agg", "FLWR_TELEMETRY_ENABLED": "0"}
    environment |= choose_lightning_port()
    return subprocess.run(
        ["bash", "-euc", command], capture_output=True, text=True, timeout=900, cwd=folder, env=environment
    )
