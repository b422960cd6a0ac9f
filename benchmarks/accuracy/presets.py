"""Train the presets whose tables the documentation shows, and write them into its pages.

python -m benchmarks.accuracy.presets

Runs that are done are not trained again: their databases are in the folder `build/experiments`.
"""

import os
import subprocess
import sys
from pathlib import Path

from byzflow.experiments.plan import DIGITS_SUFFIX, PRESETS

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "build" / "experiments"
BEGIN, END = "<!-- {} -->\n", "<!-- end -->"
"""Around each table; the first has the arguments of `byzflow sweep`."""


def tables(page: str) -> dict[str, str]:
    """Return the tables of a page by the arguments that make them."""
    parts = (part.partition(" -->\n") for part in page.split("<!-- ")[1:])
    return {name: text.strip() for name, _, text in parts if name != "end"}


def find_preset_tables(page: str) -> dict[str, str]:
    """Return those tables of a page that a preset makes."""
    presets = {file.stem + suffix for file in PRESETS.glob("*.toml") for suffix in ("", DIGITS_SUFFIX)}
    return {name: table for name, table in tables(page).items() if name.partition(" ")[0] in presets}


def list_pages() -> list[Path]:
    """Return the pages that show the table of a preset."""
    pages = sorted([*ROOT.glob("docs/*.md"), *ROOT.glob("benchmarks/results/*.md")])
    return [page for page in pages if find_preset_tables(page.read_text(encoding="utf-8"))]


def written(page: str, name: str, table: str) -> str:
    """Return the page with another table behind these arguments."""
    before, mark, rest = page.partition(BEGIN.format(name))
    return f"{before}{mark}\n{table.strip()}\n\n{END}{rest.partition(END)[2]}"


def main() -> None:
    """Train and write."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    paths = [str(ROOT / "examples"), *filter(None, [os.environ.get("PYTHONPATH")])]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(paths)}
    for page in list_pages():
        for name in find_preset_tables(page.read_text(encoding="utf-8")):
            command = [sys.executable, "-c", "from byzflow.cli import main; main()", "sweep", *name.split()]
            told = subprocess.run(command, cwd=FOLDER, env=environment, stdout=subprocess.PIPE, text=True, check=True)
            table = told.stdout
            page.write_text(written(page.read_text(encoding="utf-8"), name, table), encoding="utf-8")


if __name__ == "__main__":
    main()
