"""The example notebook and the manual's Python examples run in a real Jupyter kernel."""

import json
import os
import tempfile

import pytest

from tests.docs.pages import PAGES, ROOT, find_code_blocks
from tests.tiers import weekly_except

pytestmark = pytest.mark.slow
MANUAL = [
    page for page in PAGES if page.parent.name == "docs" and find_code_blocks(page.read_text(), "python", "pycon")
]


class JupyterKernel:
    def __init__(self, manager, client):
        self.manager = manager
        self.client = client

    def run_cell(self, code, error=None):
        """Run a cell that raises the error of this name, and return its outputs. Printing "interrupt me" does that."""
        outputs = []

        def record_output_and_interrupt_on_request(message):
            outputs.append(message["content"])
            if "interrupt me" in message["content"].get("text", ""):
                self.manager.interrupt_kernel()

        reply = self.client.execute_interactive(
            code, output_hook=record_output_and_interrupt_on_request, stop_on_error=False, timeout=900
        )["content"]
        assert reply.get("ename") == error, "\n".join(reply.get("traceback", ()))
        return outputs


@pytest.fixture(scope="module")
def shared_kernel():
    from jupyter_client.kernelspec import KernelSpecManager
    from jupyter_client.manager import KernelManager

    with tempfile.TemporaryDirectory() as folder:  # a short path, for Unix sockets
        own_python = KernelSpecManager(kernel_dirs=[])
        manager = KernelManager(transport="ipc", ip=f"{folder}/kernel", kernel_spec_manager=own_python)
        environment = os.environ | {"IPYTHONDIR": folder}
        environment.pop("MPLBACKEND", None)
        environment.pop("PYTEST_CURRENT_TEST", None)  # with it, the kernel handles its output differently
        manager.start_kernel(env=environment, cwd=folder)
        client = manager.client()
        try:
            client.start_channels()
            client.wait_for_ready(timeout=600)
            kernel = JupyterKernel(manager, client)
            kernel.run_cell(f"import asyncio, sys; asyncio.get_running_loop(); sys.path.append({str(ROOT)!r})")
            yield kernel
        finally:
            client.stop_channels()
            manager.shutdown_kernel(now=True)


@pytest.fixture
def kernel(shared_kernel, tmp_path):
    shared_kernel.run_cell(f"import os; os.chdir({str(tmp_path)!r})")
    return shared_kernel


def test_the_notebook_shows_the_attack_and_the_defence(kernel):
    notebook = json.loads((ROOT / "examples" / "attack_and_defend.ipynb").read_text())
    for cell in notebook["cells"]:
        if cell["cell_type"] == "code":
            outputs = kernel.run_cell("".join(cell["source"]))
    assert any("image/png" in output.get("data", ()) for output in outputs)
    kernel.run_cell("clean, attacked, defended = finals = [curve[-1] for curve in curves.values()]")
    kernel.run_cell("assert attacked < 0.3 < 0.75 < min(clean, defended), finals")


RUN_PAGE = """
from tests.docs import pages

page = pages.Path({page!r})
with pages.open_page(page) as (shown, names):
    for block in shown:
        try:
            pages.run_blocks([block], page, names)
        except Exception as error:
            if "not compatible with an interactive environment" not in str(error):  # Lightning refuses DDP here
                raise
"""


@pytest.mark.parametrize("page", weekly_except(MANUAL, [ROOT / "docs" / "flower.md"]), ids=lambda page: page.name)
def test_the_examples_of_the_manual(kernel, page):
    kernel.run_cell(RUN_PAGE.format(page=str(page)))


ENDLESS_TRAINING = """
import asyncio, torch
from byzflow import Federation, LearnerNode

class FederationRequestingInterrupt(Federation):
    async def round(self):
        if len(self.history) == 1:
            print("interrupt me", flush=True)
        return await super().round()

samples = torch.randn(8, 2), torch.randint(2, (8,))
nodes = [LearnerNode(torch.nn.Linear(2, 2), samples) for _ in range(4)]
federation = FederationRequestingInterrupt(nodes, "star", "auto", f=1, begin="copy")
federation.train(rounds=10**9)
"""


@pytest.mark.parametrize("last_line", ["", "await asyncio.sleep(0)"], ids=["plain", "async"])
def test_an_interrupt_stops_the_training_and_not_the_kernel(kernel, last_line):
    kernel.run_cell(ENDLESS_TRAINING + last_line, error="KeyboardInterrupt")
    kernel.run_cell("assert not federation.running; await asyncio.sleep(0.01)")


@pytest.mark.weekly
def test_a_grid_with_workers_continues_in_the_cell_after_an_interrupt(kernel):
    kernel.run_cell("from tests.flower.call_counting_grid import request_call_counts, make_call_counting_grid")
    kernel.run_cell("grid = make_call_counting_grid(jobs=1)")
    kernel.run_cell("request_call_counts(grid, [1, 2], interrupt=2, hang=2)", error="KeyboardInterrupt")
    kernel.run_cell("with grid: assert request_call_counts(grid, [1, 2]) == [(1, 2), (2, 1)]")
