"""Runs the programs that a release showed its users, unchanged, with this byzflow.

    python -m tests.released.programs [RELEASE ...]

README, docs and examples come from the release's record. Each Python block of a page runs after those before it,
and each example runs as its users start it. A program that fails is named with its error. The exit code is 1 if
`ACCEPTED` does not have it.
"""

from __future__ import annotations

import os
import sys
import tempfile
import warnings
from collections.abc import Iterator
from pathlib import Path

from byzflow.errors import format_error
from tests.docs.pages import ROOT, open_page, run_blocks, run_shell
from tests.released.archives import PAGES, extract_archive
from tests.released.releases import FOLDER, RELEASES

ACCEPTED = {
    "843d8bb": {
        "docs/flower.md: 66": "the error has the same type, with other words",
        "docs/flower.md: 80": "a clipped attacker keeps a weight of 2e-8, and not of 0",
        "docs/from_red.md: 35": "Red's class needs its templates, and so does this one now",
        "docs/gossip.md: 62": "the report on a graph has no line for the weakest nodes any more",
        "examples/remote_tcp/test_local.sh": "all nodes train; its last line reads a key of the rounds that is gone",
    },
    "7c9663f": {
        "docs/tutorial_flower.md: 56": "the model is the same; the clipped attacker equals the others up to rounding, "
        "and since 0.2.0 it counts as one of them",
    },
    "085cdee": {"docs/federation_remote.md: 80": "it needs the run on several hosts that the page shows before it"},
    "0.2.0": {"docs/federation_remote.md": "its programs need the run on several hosts that the page shows"},
    "0.15.0": {"examples/lightning_stalled_rank.py": "a rank hangs on purpose, and only torchrun restarts the job"},
}
"""Release -> program, or page with all its programs -> the reason why it differs."""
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


def extract_manual(release: str, folder: Path) -> None:
    """Write README, docs and examples of a release into a folder."""
    extract_archive(FOLDER / release / PAGES, folder)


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


def run_examples(folder: Path, errors: dict[tuple[str, str], str]) -> Iterator[tuple[str, str]]:
    """Yield each example of a release with its error, or with "". `errors` has those of the sources that have run."""
    for pattern, command in EXAMPLES.items():
        for file in sorted((folder / "examples").glob(pattern)):
            sources = sorted(file.parent.rglob("*")) if "/" in pattern else [file]
            code = [source.read_bytes() for source in sources if source.is_file() and source.suffix != ".md"]
            name = str(file.relative_to(folder))
            key = name, repr(code)
            if key not in errors:
                errors[key] = run_example(command, file)
            yield name, errors[key]


def main() -> None:
    """Run all programs of some releases, and print a line for each that differs."""
    warnings.simplefilter("ignore")
    os.environ["PYTHONWARNINGS"] = "ignore"
    failed = 0
    example_errors: dict[tuple[str, str], str] = {}
    for release in sys.argv[1:] or RELEASES:
        with tempfile.TemporaryDirectory() as scratch:
            folder = Path(scratch)
            extract_manual(release, folder)
            os.chdir(folder)
            pages = [("README.md", folder / "README.md"), *((f"docs/{p.name}", p) for p in folder.glob("docs/*.md"))]
            results = [result for name, file in sorted(pages) for result in run_page(file, name)]
            blocks = len(results)
            results += run_examples(folder, example_errors)
            accepted = ACCEPTED.get(release, {})
            for name, error in results:
                if error:
                    reason = accepted.get(name) or accepted.get(name.partition(":")[0])
                    failed += not reason
                    print(f"{release}  {name}  {reason or 'FAILED'}  ({error})", flush=True)
            passed = sum(not error for _, error in results)
            print(f"{release}: {passed} of {len(results)} run ({blocks} blocks, and the examples)", flush=True)
            os.chdir(ROOT)
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
