"""Write the pictures of the manual from real runs: `python docs/pictures.py [NAME ...]`.

All of them take a few minutes. Those that show a page of byzflow need Chromium or Chrome.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import method_pictures

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
BROWSERS = ("chromium", "chromium-browser", "google-chrome", "chrome")
BROWSER_OPTIONS = (
    *("--headless", "--disable-gpu", "--hide-scrollbars", "--no-first-run"),
    *("--disable-quic", "--disable-sync", "--disable-background-networking", "--disable-component-update"),
)
PAGE_HEIGHT, MARGIN = 1200, 20  # in pixels
HONEST, ATTACKER, ROBUST, INK = "#009e73", "#d55e00", "#0072b2", "#222222"


def run_byzflow(folder: Path, *arguments: str) -> str:
    """Run a command of byzflow in the folder, and return its output."""
    command = [sys.executable, "-c", "from byzflow.cli import main; main()", *arguments]
    return subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, encoding="utf-8", check=True).stdout


def find_browser() -> str | None:
    return next(filter(None, map(shutil.which, BROWSERS)), None)


def photograph_page(html: str, folder: Path, file: Path, width: int, scale: float = 1.5) -> None:
    """Save the page as a browser shows it in a window of this width. The white background suits a dark theme too."""
    from PIL import Image, ImageOps

    page, shot = folder / f"{file.stem}.html", folder / f"{file.stem}-whole.png"
    page.write_text(html, encoding="utf-8")
    options = [f"--window-size={width},{PAGE_HEIGHT}", f"--force-device-scale-factor={scale}", f"--screenshot={shot}"]
    if os.name == "posix" and os.geteuid() == 0:
        options.append("--no-sandbox")  # Chromium has no sandbox for root
    command = [str(find_browser()), *BROWSER_OPTIONS, *options, f"--user-data-dir={folder / 'browser'}", page.as_uri()]
    subprocess.run(command, capture_output=True, check=True, timeout=300)
    with Image.open(shot) as whole:
        picture = whole.convert("RGB")
    picture = ImageOps.expand(picture.crop(ImageOps.invert(picture).getbbox()), MARGIN, "white")
    picture.quantize(method=Image.Quantize.MAXCOVERAGE, dither=Image.Dither.NONE).save(file, optimize=True)


def train_under_attack(strategy: Any, rounds: int) -> list[float]:
    """Train the demo's Flower app, of whose ten clients two attack. Return the test accuracies, in percent."""
    from flwr.app import ArrayRecord

    from byzflow_flower import AttackedGrid, LocalGrid
    from byzflow_flower.cli.runs import silence_flower_log, use_one_thread
    from byzflow_flower.digits.client_app import app
    from byzflow_flower.digits.settings import Settings
    from byzflow_flower.digits.task import evaluate, load, make_model

    accuracies = []

    def record_accuracy(number: int, arrays: ArrayRecord) -> None:
        model = make_model(0)
        model.load_state_dict(arrays.to_torch_state_dict())
        accuracies.append(100 * evaluate(model, load(0)[1])[1])

    with silence_flower_log(), use_one_thread():
        clients = LocalGrid(dict.fromkeys(range(10), app), run_config=Settings().run_config())
        grid = AttackedGrid(clients, "sign_flip(scale=4)", nodes=[0, 1], against=strategy)
        strategy.start(grid, ArrayRecord(make_model(0).state_dict()), rounds, evaluate_fn=record_accuracy)
    return accuracies


def record_attacked_run(folder: Path) -> str:
    """Return the name of the audit file of a protected run."""
    from flwr.serverapp.strategy import FedAvg

    from byzflow_flower import Robust

    audit = folder / "audit.jsonl"
    if not audit.exists():
        train_under_attack(Robust(FedAvg(fraction_evaluate=0.0), "auto", f=2, audit_file=audit), 15)
    return audit.name


def run_demo_cell(attack: str, aggregator: str) -> tuple[list[float], Any]:
    """Train one cell of the table of `byzflow demo --f 2`. Return the test accuracies in percent, and the strategy."""
    from byzflow_flower import LocalGrid
    from byzflow_flower.cli.runs import Plan, silence_flower_log, use_one_thread
    from byzflow_flower.digits.client_app import app
    from byzflow_flower.digits.server_app import run_federation

    plan = Plan((attack,), (aggregator,), f=2, rounds=25, clients=10, seed=0, features_default=True)
    settings = plan.make_settings(attack, aggregator)
    accuracies: list[float] = []
    with silence_flower_log(), use_one_thread():
        grid = LocalGrid(dict.fromkeys(range(plan.clients), app), run_config=settings.run_config())
        strategy = run_federation(grid, settings, lambda accuracy: accuracies.append(100 * accuracy))
    return accuracies, strategy


def write_protection(folder: Path, file: Path) -> None:
    """Draw three runs of `byzflow demo --f 2`. In two of them, clients 0 and 1 reverse and enlarge their updates."""
    from matplotlib.figure import Figure

    import byzflow

    attack = "sign_flip(scale=4)"
    healthy = run_demo_cell("none", "mean")
    protected = run_demo_cell(attack, "auto")
    figure = Figure(figsize=(8.4, 3.1), layout="constrained")
    curves, bars = figure.subplots(1, 2, width_ratios=(3, 2))
    for name, (accuracies, _), colour, style in (
        ("Robust(FedAvg())", protected, ROBUST, "-"),
        ("FedAvg(), without attack", healthy, HONEST, ":"),
        ("FedAvg()", run_demo_cell(attack, "mean"), INK, "-"),
    ):
        curves.plot(accuracies, style, color=colour, linewidth=2.5, label=f"{name}: {accuracies[-1]:.0f}%")
    curves.legend(loc="center right", frameon=False, labelcolor="linecolor", prop={"weight": "bold"})
    curves.set(title="Two of ten clients attack", xlabel="round", ylabel="test accuracy on digits, %", ylim=(0, 100))
    _, robust = protected
    weights = [sum(audit.weights[node] for audit in robust.audit) for node in range(10)]
    shares = [100 * weight / sum(weights) for weight in weights]  # the weights of a lengthened step exceed 1
    bars.bar(range(10), shares, color=HONEST)
    for name in byzflow.make_verdict(robust).suspects:
        node = int(name.removeprefix("node "))
        bars.text(node, shares[node] + 0.4, "suspect", color=ATTACKER, weight="bold", rotation=90, ha="center")
    bars.set(title="byzflow names them", xlabel="client", ylabel="share of the total weight, %", xticks=range(10))
    for axes in curves, bars:
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(file, dpi=130, metadata={"Software": None})


def write_how_it_works(folder: Path, file: Path) -> None:
    """Draw one round of a linear regression with two parameters. Each participant has 40 rows of the diabetes data."""
    import torch
    from matplotlib.figure import Figure
    from sklearn.datasets import load_diabetes
    from sklearn.preprocessing import scale

    import byzflow

    inputs, targets = (torch.from_numpy(scale(array)) for array in load_diabetes(return_X_y=True))
    parts = inputs[:400, [2, 8]].reshape(10, 40, 2), targets[:400].reshape(10, 40, 1)
    trained = torch.linalg.lstsq(*parts).solution.squeeze(2)  # the model starts at 0, so these are the updates
    honest = trained[:8]
    attackers = trained[8:] * torch.tensor([-10.0, 1.0])  # they reverse and enlarge the first number
    updates = torch.cat([honest, attackers])
    figure = Figure(figsize=(7, 3.6), layout="constrained")
    axes = figure.subplots()
    axes.scatter(*honest.T, 50, HONEST, label="8 honest updates")
    axes.scatter(*attackers.T, 70, ATTACKER, marker="X", label="2 malicious updates")
    for name, result, colour, side in (
        ("mean  ", byzflow.aggregate("mean", updates), INK, "right"),
        ("  robust aggregate", byzflow.aggregate("arc | caf", updates, f=2), ROBUST, "left"),
    ):
        axes.annotate("", result.tolist(), (0, 0), arrowprops={"arrowstyle": "-|>", "color": colour, "lw": 2.2})
        axes.text(*(0.4 * result).tolist(), name, color=colour, weight="bold", ha=side, va="top")
    axes.scatter(0, 0, 30, INK, marker="s")
    axes.annotate("current model", (0, 0), (-8, -3), textcoords="offset points", ha="right")
    axes.set(xlabel="update to parameter 1", ylabel="update to parameter 2")
    axes.set_xlim(right=1.6)
    axes.legend(loc="upper center")
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(file, dpi=150, metadata={"Software": None})


def write_weights(folder: Path, file: Path) -> None:
    run_byzflow(folder, "audit", record_attacked_run(folder), "--plot", str(file))


def write_verdict(folder: Path, file: Path) -> None:
    photograph_page(run_byzflow(folder, "report", record_attacked_run(folder)), folder, file, 1000)


def write_three_cases(folder: Path, file: Path) -> None:
    from byzflow.benchmark.drawn.picture import draw_picture
    from byzflow.benchmark.drawn.results import KNOWN_SEED, read_known_results
    from byzflow.benchmark.drawn.tasks import draw_tasks

    draw_picture(read_known_results(), draw_tasks("all", KNOWN_SEED), file)


def write_paper_figure(folder: Path, file: Path) -> None:
    shutil.copy(ROOT / "examples" / "compare.toml", folder)
    run_byzflow(folder, "sweep", "compare.toml")
    svg = run_byzflow(folder, "report", "compare.toml", "--format", "svg", "--curves", "--percent", "--spread", "std")
    photograph_page(svg, folder, file, 800, scale=2.2)


def write_demo(folder: Path, file: Path) -> None:
    run_byzflow(folder, "demo", "--f", "2", "--out", ".")
    only_curves = "<style>body > :not(.key, .curves) { display: none }</style>"
    photograph_page((folder / "demo.html").read_text(encoding="utf-8") + only_curves, folder, file, 830)


WRITERS: dict[str, Callable[[Path, Path], None]] = {
    "protection": write_protection,
    "how_it_works": write_how_it_works,
    "method_steps": method_pictures.write_steps,
    "method_states": method_pictures.write_states,
    "weights": write_weights,
    "verdict": write_verdict,
    "three_cases": write_three_cases,
    "paper_figure": write_paper_figure,
    "demo": write_demo,
}
"""Each writer gets a folder for its runs, and the file of its picture."""
NEED_BROWSER = ("verdict", "paper_figure", "demo")


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python docs/pictures.py", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"{', '.join(WRITERS)}; by default all")
    names = [name.removesuffix(".png") for name in parser.parse_args(arguments).names] or [*WRITERS]
    if unknown := [name for name in names if name not in WRITERS]:
        sys.exit(f"no picture has the name {unknown[0]}: choose from {', '.join(WRITERS)}")
    skipped = [] if find_browser() else [name for name in names if name in NEED_BROWSER]
    with tempfile.TemporaryDirectory() as folder:
        for name in names:
            if name not in skipped:
                WRITERS[name](Path(folder), DOCS / f"{name}.png")
                print(f"wrote docs/{name}.png", flush=True)
    if skipped:
        sys.exit(f"no browser was found to write {', '.join(skipped)}: install one of {', '.join(BROWSERS)}")


if __name__ == "__main__":
    main()
