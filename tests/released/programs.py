"""Runs the programs that the latest release showed its users, unchanged, with this byzflow.

    python -m tests.released.programs

README, docs and examples come from the release's record. Each Python block of a page runs after those before it,
and each example runs as its users start it. A program that fails is named with its error. The exit code is 1 if
`ACCEPTED` does not have it.
"""

import contextlib
import os
import sys
import tempfile
import warnings
from collections.abc import Iterator
from pathlib import Path

from byzflow.errors import format_error
from tests.docs.pages import open_page, run_blocks, run_shell
from tests.released.archives import PAGES, extract_archive
from tests.released.releases import FOLDER, LATEST_RELEASE

ACCEPTED = {
    "examples/lightning_stalled_rank.py": "a rank hangs on purpose, and only torchrun restarts the job",
}
"""Program, or page with all its programs -> the reason why it differs."""
SCRIPT_COMMAND = "python {}"
TRY_COMMAND = "cd $(dirname {}) && byzflow try . --attack none --run-config num-server-rounds=1"
EXAMPLES = {
    "federation.toml": "byzflow run {} --set federation.rounds=2 --json",
    "gossip.toml": "byzflow run {} --set federation.rounds=2 --json",
    "compare.toml": "byzflow sweep {} --check",
    "actor_demo.py": SCRIPT_COMMAND,
    "lightning_*.py": SCRIPT_COMMAND,
    "own_operators.py": SCRIPT_COMMAND,
    "parameter_server.py": SCRIPT_COMMAND,
    "peer_to_peer.py": SCRIPT_COMMAND,
    "pipeline.py": SCRIPT_COMMAND,
    "two_cliques.py": SCRIPT_COMMAND,
    "flower_digits/pyproject.toml": TRY_COMMAND,
    "flower_lightning/pyproject.toml": TRY_COMMAND,
    "flower_gossip/pyproject.toml": "cd $(dirname {}) && python -c 'from flower_gossip import server_app, client_app'",
    "flower_deployment/deploy.py": "python {} --help",
    "remote_tcp/test_local.sh": "ROUNDS=4 PYTHON=python bash {}",
    "third_party_plugin/test_*.py": "cd $(dirname {}) && pip install -q --no-deps --no-build-isolation --target it . "
    "&& PYTHONPATH=it python -m pytest -q -p no:cacheprovider test_*.py >&2",
}
"""Example -> how its users start it; two that need a SuperLink are only imported."""


def extract_manual(folder: Path) -> None:
    """Write README, docs and examples of the latest release into a folder."""
    extract_archive(FOLDER / LATEST_RELEASE / PAGES, folder)


def run_page(file: Path, name: str) -> Iterator[tuple[str, str]]:
    """Run the Python blocks of a page in the current folder. Yield each with its error, or with "" if it runs."""
    with open_page(file) as (page_blocks, names):
        for block in page_blocks:
            try:
                run_blocks([block], file, names)
            except Exception as error:
                lines = [line.strip() for line in str(error).splitlines() if line.strip()]
                yield f"{name}: {block.line}", lines[-1] if isinstance(error, AssertionError) else format_error(error)
            else:
                yield f"{name}: {block.line}", ""


def run_example(command: str, file: Path) -> str:
    """Run an example in an empty folder. Return its error, or "" if it runs."""
    with tempfile.TemporaryDirectory() as scratch:
        process = run_shell(command.format(file), Path(scratch))
    if process.returncode == 0:
        return ""
    lines = process.stderr.strip().splitlines()
    return lines[-1] if lines else "no message"


def run_examples(folder: Path) -> Iterator[tuple[str, str]]:
    """Yield each example with its error, or with "" if it runs."""
    for pattern, command in EXAMPLES.items():
        for file in sorted((folder / "examples").glob(pattern)):
            yield str(file.relative_to(folder)), run_example(command, file)


def main() -> None:
    """Run all programs, and print a line for each that differs."""
    warnings.simplefilter("ignore")
    os.environ["PYTHONWARNINGS"] = "ignore"
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        folder = Path(scratch)
        extract_manual(folder)
        pages = [folder / "README.md", *sorted(folder.glob("docs/*.md"))]
        results = [result for page in pages for result in run_page(page, str(page.relative_to(folder)))]
        blocks = len(results)
        results += run_examples(folder)
    failed = 0
    for name, error in results:
        if error:
            reason = ACCEPTED.get(name) or ACCEPTED.get(name.partition(":")[0])
            failed += not reason
            print(f"{name}  {reason or 'FAILED'}  ({error})")
    passed = sum(not error for _, error in results)
    print(f"{LATEST_RELEASE}: {passed} of {len(results)} run ({blocks} blocks, and the examples)")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
