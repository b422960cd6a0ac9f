"""`byzflow try`: a user's own app under attack, unchanged."""

import json
import os
import re
import sys
from html import unescape
from math import inf, nan
from pathlib import Path
from types import SimpleNamespace

import pytest
from flwr.serverapp.strategy import Strategy

from byzflow.errors import BrokenPlugin, FederationError, NoPrivacy
from byzflow_flower import LocalGrid
from byzflow_flower.cli.new_app import write_app
from byzflow_flower.cli.page import save_page
from byzflow_flower.cli.runs import Cell, Outcome, Plan
from byzflow_flower.cli.table import format_result, write_verdict
from byzflow_flower.cli.try_app import PLAIN, _parse_run_config, _run_trial, load_app
from tests.flower.audit_files import read_audits
from tests.flower.commands import invoke_try
from tests.flower.unprotected_app import app_folder as app_folder
from tests.packaging.temporary_plugins import (
    install_plugin,
    make_plugin_source,
    temp_site_packages,  # noqa: F401 (a fixture)
)

CONFIG = "num-server-rounds=3 learning-rate=0.2"
ONLY_DEFAULT = ("--aggregator", "arc | caf")


@pytest.mark.medium
def test_a_false_privacy_guarantee_is_a_warning_in_a_trial(app_folder: Path) -> None:
    server = app_folder / "tried_app" / "server_app.py"
    text = server.read_text().replace(
        "strategy = OwnLoop(", "strategy = make_dp_strategy_with_accountant(n=7, inner=FedAvg("
    )
    text = text.replace('config["fraction-evaluate"])', 'config["fraction-evaluate"]))')
    server.write_text(f"from tests.flower.private_strategies import make_dp_strategy_with_accountant\n{text}")
    client = app_folder / "tried_app" / "client_app.py"  # an accountant needs equal weights
    client.write_text(client.read_text().replace('"num-examples": ', '"num-examples": 1 + 0 * '))
    with pytest.warns(NoPrivacy, match="guarantee does not hold") as caught:
        result = invoke_try(
            str(app_folder), "--json", "--attack", "none", "--clients", "7", "--run-config", "num-server-rounds=1"
        )
    assert result.exit_code == 0, result.output
    aggregators = {re.findall(r"hold with (\w+)", str(warning.message))[0] for warning in caught}
    assert aggregators == {"screened_mean"}


@pytest.mark.smoke
def test_an_app_is_attacked_unprotected_and_protected(app_folder: Path, tmp_path: Path) -> None:
    """Also if it has a `Robust` of its own."""
    server = app_folder / "tried_app" / "server_app.py"
    text = server.read_text().replace("strategy = OwnLoop(", "strategy = Robust(f=2, strategy=OwnLoop(")
    text = text.replace('config["fraction-evaluate"])', 'config["fraction-evaluate"]))')
    server.write_text(f"from byzflow_flower import Robust\n{text}")
    start = Strategy.start
    arguments = ("--attack", "sign_flip(scale=8)", "--clients", "7", "--run-config", CONFIG)
    result = invoke_try(str(app_folder), "--json", *arguments)
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    accuracy = {cell["aggregator"]: cell["accuracy"] for cell in report["cells"]}
    assert accuracy["unprotected"] < 0.3 < 0.5 < accuracy["auto"]
    assert [len(cell["curve"]) for cell in report["cells"]] == [4, 4, 4]
    assert accuracy["auto + validation"] > 0.5
    assert "already has a Robust" in report["advice"][0]
    page = unescape(Path(report["page"]).read_text())
    assert page.partition("Client weights")[2].count("<td>its update</td>") == 5
    assert f"try {app_folder} --attack 'sign_flip(scale=8)' --clients 7 --f 2 --run-config '{CONFIG}' --seed 0<" in page
    assert not list(tmp_path.rglob("final_model.pt"))
    assert Strategy.start is start


@pytest.mark.slow
def test_a_backdoor_is_measured_if_the_clients_poison_their_data(app_folder: Path) -> None:
    arguments = (str(app_folder), "--attack", "backdoor(scale=5)", "--aggregator", "median", "--run-config", CONFIG)
    result = invoke_try("--json", *arguments)
    assert result.exit_code == 0, result.output
    success = {cell["aggregator"]: cell["attack_success"] for cell in json.loads(result.stdout)["cells"]}
    assert success["median"] < 0.2 < 0.8 < success["unprotected"]
    client = app_folder / "tried_app" / "client_app.py"
    client.write_text(client.read_text().replace("if wants_backdoor(msg)", "if False"))
    for module in [name for name in sys.modules if name.partition(".")[0] == "tried_app"]:
        del sys.modules[module]
    result = invoke_try(*arguments)
    assert "must check wants_backdoor(message)" in result.stderr
    assert result.exit_code == 2


@pytest.mark.slow
def test_without_evaluation_the_loss_of_training_is_shown(app_folder: Path) -> None:
    server = app_folder / "tried_app" / "server_app.py"
    server.write_text(server.read_text().replace("evaluate_fn=evaluate_fn)", "evaluate_fn=None)"))
    arguments = ("--attack", "none", "--attack", "sign_flip(scale=8)", "--clients", "7", *ONLY_DEFAULT)
    result = invoke_try(str(app_folder), "--json", *arguments, "--run-config", f"{CONFIG} fraction-evaluate=0.0")
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout, parse_constant=pytest.fail)  # as strict as other readers of JSON
    free, free_robust, attacked, robust = (cell["curve"] for cell in report["cells"])
    assert free[0] is None
    assert max(free[-1], free_robust[-1], robust[-1]) < free[1] < attacked[-1]
    assert report["audit"]["attack"] == "sign_flip(scale=8)"
    assert len(read_curve_points(Path(report["page"]))) == 4


@pytest.mark.medium
@pytest.mark.parametrize(
    ("reported", "ending"), [("", "with fraction_evaluate above 0"), ('"f1": loss, ', "set --metric; it has: f1")]
)
def test_only_the_apps_own_metrics_are_offered(app_folder: Path, reported: str, ending: str) -> None:
    server, client = (app_folder / "tried_app" / name for name in ("server_app.py", "client_app.py"))
    server.write_text(server.read_text().replace("evaluate_fn=evaluate_fn)", "evaluate_fn=None)"))
    client.write_text(client.read_text().replace('"train_loss": loss, ', reported))
    result = invoke_try(str(app_folder), "--run-config", "num-server-rounds=1 fraction-evaluate=0.0")
    assert result.exit_code == 2
    assert result.stderr.strip().endswith(ending)


@pytest.mark.slow
def test_a_metric_of_the_last_round_alone_is_shown(app_folder: Path) -> None:
    """As of apps that have another name for it, because the last model meets other data."""
    server = app_folder / "tried_app" / "server_app.py"
    renamed = """
        original_fn = evaluate_fn
        data = ["validation"] * num_rounds + ["test"]
        evaluate_fn = lambda number, arrays: MetricRecord(
            {f"{data[number]}_{name}": value for name, value in original_fn(number, arrays).items()}
        )
        print("noise")"""
    text = server.read_text().replace('\n        print("noise")', renamed)
    server.write_text(f"from flwr.app import MetricRecord\n{text}")
    result = invoke_try(str(app_folder), "--json", "--attack", "none", "--clients", "7", "--run-config", CONFIG)
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    assert report["rounds"] == 3
    assert all(cell["curve"] == [None, None, None, cell["accuracy"]] for cell in report["cells"])
    assert all(cell["accuracy"] > 0.5 for cell in report["cells"])


def test_a_loss_that_explodes_leaves_the_other_curves_readable(tmp_path: Path) -> None:
    plan = Plan(("none", "ipm"), ("unprotected", "caf"), f=1, rounds=2, clients=5, seed=0, is_accuracy=False)
    losses = [(nan, 4.0, 2.0), (nan, 4.0, 3.0), (nan, 1e30, inf), (nan, nan, nan)]
    names = [(attack, aggregator) for attack in plan.attacks for aggregator in plan.aggregators]
    cells = tuple(Cell(*name, values, ()) for name, values in zip(names, losses, strict=True))
    free, robust, exploded, lost = read_curve_points(save_page(Outcome(plan, cells, 0.0), tmp_path / "try.html"))
    assert free[0] == robust[0]
    assert free[1][1] > robust[1][1] > free[0][1] > exploded[0][1] == exploded[1][1]  # a lower loss is further down
    assert lost == []


def test_curves_name_their_axis_and_show_auto_above_the_others(tmp_path: Path) -> None:
    plan = Plan(("ipm",), ("mean", "auto", "median"), f=1, rounds=1, clients=5, seed=0, metric="<recall>")
    cells = tuple(
        Cell("ipm", name, (0.1, end), ()) for name, end in zip(plan.aggregators, (0.2, 0.9, 0.5), strict=True)
    )
    page = save_page(Outcome(plan, cells, 0.0), tmp_path / "try.html")
    mean, median, default = read_curve_points(page)  # a later line covers an earlier one
    assert default[1][1] < median[1][1] < mean[1][1]
    assert re.findall(r">([^<>]*) \(recommended\)", page.read_text()) == ["auto"]
    assert re.findall(r">([\d.]+)<small>", page.read_text().split("<tr><th>ipm</th>")[1]) == ["20.0", "90.0", "50.0"]
    assert ">&lt;recall&gt;</text>" in page.read_text()


def read_curve_points(page: Path) -> list[list[tuple[float, ...]]]:
    """Return the points of each curve on the page."""
    curves = re.findall('polyline points="(.*?)"', page.read_text())
    return [[tuple(map(float, point.split(","))) for point in curve.split()] for curve in curves]


@pytest.mark.medium
def test_an_app_whose_clients_all_fail_tells_why(app_folder: Path) -> None:
    client = app_folder / "tried_app" / "client_app.py"
    client.write_text(client.read_text().replace("loss = train_fn(", "loss = missing("))
    result = invoke_try(str(app_folder), "--run-config", CONFIG)
    assert (result.exit_code, result.stdout) == (2, "")
    assert re.search(r"all clients.*fail in 'train'", result.stderr)
    assert "name 'missing' is not defined" in result.stderr


def test_an_app_that_samples_too_few_clients_trains_nothing_first(app_folder: Path) -> None:
    server = app_folder / "tried_app" / "server_app.py"
    server.write_text(server.read_text().replace("fraction_evaluate=fraction_evaluate)", "fraction_train=0.2)"))
    client = app_folder / "tried_app" / "client_app.py"
    marker = app_folder.parent / "trained"  # the app runs in a copy of its folder
    marking = f"open({str(marker)!r}, 'w').close()\n    loss = train_fn("
    client.write_text(client.read_text().replace("loss = train_fn(", marking))
    result = invoke_try(str(app_folder), "--run-config", CONFIG, *ONLY_DEFAULT)
    assert (result.exit_code, result.stdout) == (2, "")
    assert re.search(r"2 clients.*caf\(f=2\) needs 5.*at least 5", result.stderr)
    assert marking in client.read_text()
    assert not marker.exists()


def test_an_error_of_the_server_app_is_one_line(app_folder: Path) -> None:
    server = app_folder / "tried_app" / "server_app.py"
    server.write_text(server.read_text().replace("strategy.start(", "undefined_name; strategy.start("))
    result = invoke_try(str(app_folder), "--attack", "none", "--run-config", CONFIG)
    assert (result.exit_code, result.stdout) == (2, "")
    assert result.stderr.strip().splitlines()[-1].endswith("NameError: name 'undefined_name' is not defined")


def test_attacks_that_break_nothing_call_for_a_stronger_one() -> None:
    plan = Plan(("none", "alie"), (PLAIN, "median"), f=2, rounds=1, clients=7, seed=0, undefended=PLAIN)
    for final, stronger in ((0.9, True), (0.1, False)):
        cells = [
            Cell(a, name, (0.1, final if a == "alie" else 0.9), ()) for a in plan.attacks for name in plan.aggregators
        ]
        assert ("stronger attack" in write_verdict(Outcome(plan, tuple(cells), 1.0))[0]) == stronger


def test_an_aggregator_that_is_taken_over_is_named() -> None:
    plan = Plan(("none", "alie"), (PLAIN, "median"), f=2, rounds=1, clients=7, seed=0, undefended=PLAIN)
    finals = {("none", PLAIN): 0.9, ("none", "median"): 0.9, ("alie", PLAIN): 0.9, ("alie", "median"): 0.1}
    outcome = Outcome(plan, tuple(Cell(*name, (0.1, value), ()) for name, value in finals.items()), 1.0)
    assert write_verdict(outcome)[2:] == ["median does not protect this training from alie."]


@pytest.mark.medium
@pytest.mark.parametrize("has_gradient", [True, False])
def test_one_answer_runs_or_is_left_out_with_the_reason(
    app_folder: Path, has_gradient: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("byzflow_flower.cli.try_command.ATTACKS", ("none", "one_answer"))
    if not has_gradient:
        client = app_folder / "tried_app" / "client_app.py"
        shrink = "loss = (lambda model, *_, **__: float(next(model.parameters()).data.mul_(0.5).sum()))("
        client.write_text(client.read_text().replace("loss = train_fn(", shrink))
    arguments = (str(app_folder), "--json", "--clients", "5", "--run-config", "num-server-rounds=1", *ONLY_DEFAULT)
    report = json.loads(invoke_try(*arguments).stdout)
    assert ("one_answer" in {cell["attack"] for cell in report["cells"]}) == has_gradient
    assert ("no cross-entropy" in " ".join(report["notes"])) != has_gradient
    if not has_gradient:
        result = invoke_try(*arguments, "--attack", "one_answer")
        assert result.exit_code == 2
        assert "no cross-entropy" in result.stderr


@pytest.mark.medium
def test_a_plugin_with_the_name_of_a_default_attack_is_not_run(app_folder, temp_site_packages, monkeypatch) -> None:  # noqa: F811
    monkeypatch.setattr("byzflow_flower.cli.try_command.ATTACKS", ("none", "covert_push"))
    install_plugin(temp_site_packages, "acme-rules", make_plugin_source("covert_push"))
    with pytest.warns(BrokenPlugin, match="hides byzflow's own 'covert_push'"):
        result = invoke_try(
            str(app_folder), "--json", "--clients", "5", "--run-config", "num-server-rounds=1", *ONLY_DEFAULT
        )
    assert result.exit_code == 0, result.output
    assert {cell["attack"] for cell in json.loads(result.stdout)["cells"]} == {"none"}


def test_a_hard_task_is_judged_by_its_result_without_attack() -> None:
    plan = Plan(("none", "alie"), (PLAIN, "median"), f=2, rounds=1, clients=7, seed=0, undefended=PLAIN)
    finals = {("none", PLAIN): 0.4, ("none", "median"): 0.39, ("alie", PLAIN): 0.1, ("alie", "median"): 0.41}
    outcome = Outcome(plan, tuple(Cell(*name, (0.1, value), ()) for name, value in finals.items()), 1.0)
    cell_texts = [format_result(cell, plan, outcome.attack_free).plain.split() for cell in outcome.cells]
    assert cell_texts == [["40.0", "+"], ["39.0", "+"], ["10.0", "!"], ["41.0", "+"]]
    assert "under 1 of 1 attacks" in write_verdict(outcome)[0]
    assert "median keeps 100.0%" in write_verdict(outcome)[1]


@pytest.mark.slow
def test_figures_are_averages_in_all_columns(app_folder: Path) -> None:
    """Clients report an accuracy that depends on their place only, and whose median is 9/36."""
    server, client = app_folder / "tried_app" / "server_app.py", app_folder / "tried_app" / "client_app.py"
    server.write_text(server.read_text().replace("evaluate_fn=evaluate_fn)", "evaluate_fn=None)"))
    reported = 'loss, accuracy = 1.0, context.node_config["partition-id"] ** 2 / 36'
    client.write_text(client.read_text().replace("loss, accuracy = test_fn(model, loader)", reported))
    arguments = ("--attack", "none", "--clients", "7", "--run-config", f"{CONFIG} fraction-evaluate=1.0")
    result = invoke_try(str(app_folder), "--json", *arguments)
    assert result.exit_code == 0, result.output
    accuracies = [cell["accuracy"] for cell in json.loads(result.stdout)["cells"]]
    assert accuracies == [pytest.approx(13 / 36, rel=0.01)] * 3


@pytest.mark.slow
@pytest.mark.parametrize("terminal", [False, True])
def test_a_run_that_is_stopped_keeps_its_figures(
    app_folder: Path, terminal: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ctrl-C comes in the third round of the second run."""
    if terminal:
        monkeypatch.setenv("FORCE_COLOR", "1")  # as rich knows a terminal
    server = app_folder / "tried_app" / "server_app.py"
    server.write_text(
        server.read_text().replace("    model = Net()\n", "    interrupt_at_call_8()\n    model = Net()\n")
        + INTERRUPT_SOURCE
    )
    invocation = invoke_try(
        str(app_folder), "--attack", "none", "--clients", "7", "--run-config", CONFIG, *ONLY_DEFAULT
    )
    assert (invocation.exit_code, invocation.stdout) == (1, "")
    if terminal:
        last = invocation.stderr.rpartition("attack")[2]
        assert re.search(r"none .*\d\d\.\d\b.*1 of 2 runs done, about \d+ s left.*: round 2 of 3", last, re.DOTALL)
    else:
        first, result, _ = invocation.stderr.split("\n", 2)
        assert re.fullmatch(r"2 runs, about \d+ s left", first)
        assert re.fullmatch(r"none against arc \| caf: \d\d\.\d, about \d+ s left", result)


INTERRUPT_SOURCE = """

def interrupt_at_call_8(times=[]):
    times.append(1)
    if len(times) == 8:
        raise KeyboardInterrupt
"""


def test_settings_are_read_as_flower_reads_them(tmp_path: Path) -> None:
    (tmp_path / "more.toml").write_text("[model]\nname = 'cnn'\n")
    assert _parse_run_config("""rounds=3 aggregator='nnm | median' name="a b" """) == {
        "rounds": 3,
        "aggregator": "nnm | median",
        "name": "a b",
    }
    assert _parse_run_config(str(tmp_path / "more.toml")) == {"model.name": "cnn"}


@pytest.mark.sweep(quick=5)
@pytest.mark.parametrize(
    ("arguments", "expected_text"),
    [
        ([], "holds no Flower app"),
        (["tried-app", "--run-config", "local-epoch=1"], r"'local-epoch'.*mean local-epochs"),
        (["tried-app", "--run-config", "local-epochs"], "--run-config must be"),
        (["tried-app", "--metric", "f1", "--attack", "none", "--run-config", "num-server-rounds=1"], "it has: "),
        (["tried-app", "--attack", "none", "--attack", "alei"], "did you mean alie"),
        (["tried-app", "--run-config", "num-server-rounds=0"], "trained for no round"),
        (["tried-app", "--run-config", "nothing.toml"], "--run-config must be"),
        (["nowhere"], "No such file"),
        (["tried-app", "--aggregator", "krumm"], "did you mean krum"),
        (["tried-app", "--clients", "4"], r"adaptive_mean.*needs 5.*got 4.*--clients 5"),
        (["tried-app", "--f", "0"], "--f"),
    ],
)
def test_a_mistake_is_one_line(app_folder: Path, arguments: list[str], expected_text: str) -> None:
    result = invoke_try(*arguments)
    assert (result.exit_code, result.stdout) == (2, "")
    assert len(result.stderr.strip().splitlines()) == 1
    assert re.search(expected_text, result.stderr)


@pytest.mark.slow
def test_an_attack_that_ends_the_unprotected_app_is_a_result(app_folder: Path) -> None:
    """scikit-learn, for one, raises on NaN."""
    server = app_folder / "tried_app" / "server_app.py"
    nan_check = "    if any(array.numpy().sum() != array.numpy().sum() for array in arrays.values()):\n"
    nan_check += "        raise ValueError('Input has NaN')\n"
    server.write_text(server.read_text().replace("    model = Net()\n", f"{nan_check}    model = Net()\n"))
    arguments = (str(app_folder), "--attack", "none", "--attack", "nan", "--clients", "7", "--run-config", CONFIG)
    result = invoke_try(*arguments)
    assert result.exit_code == 0, result.output
    assert "'unprotected' failed under nan: " in result.stdout
    assert "ValueError: Input has NaN" in result.stdout
    output = " ".join(result.stdout.split())
    assert re.search(r"'unprotected' falls below 60%.*1 of 1 attacks", output)


@pytest.mark.slow
def test_the_app_finds_its_own_files(app_folder: Path) -> None:
    """It reads one beside its pyproject.toml, and what it writes is gone."""
    (app_folder / "extra.csv").write_text("1")
    (app_folder / "latest").symlink_to(".")
    os.mkfifo(app_folder / "pipe")
    server = app_folder / "tried_app" / "server_app.py"
    file = "__import__('pathlib').Path('extra.csv')"
    file_check = f"    assert {file}.read_text() == '1'\n    {file}.write_text('')\n"
    server.write_text(
        server.read_text().replace(
            "    config = context.run_config\n", f"    config = context.run_config\n{file_check}"
        )
    )
    result = invoke_try(str(app_folder), "--attack", "none", "--clients", "7", "--run-config", CONFIG)
    assert result.exit_code == 0, result.output
    assert (app_folder / "extra.csv").read_text() == "1"


ONE_SHORT_RUN = ("--attack", "sign_flip(scale=8)", "--clients", "5", "--run-config", "num-server-rounds=1")


@pytest.mark.slow
def test_loss_selection_uses_the_apps_evaluation_and_says_so(app_folder: Path, tmp_path: Path) -> None:
    result = invoke_try(str(app_folder), "--json", "--aggregator", "loss_selection", *ONE_SHORT_RUN)
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    assert report["audit"]["weights"]["0"] == report["audit"]["weights"]["1"] == 0
    plain, selected = (cell["note"] for cell in report["cells"])
    assert not plain
    assert "evaluate_fn" in selected
    assert selected in unescape((tmp_path / report["page"]).read_text(encoding="utf-8"))


@pytest.mark.slow
def test_loss_selection_prefers_the_apps_own_function(app_folder: Path) -> None:
    server = app_folder / "tried_app" / "server_app.py"
    own = 'strategy = Robust(aggregator="loss_selection", server_loss=lambda model: 1, strategy=OwnLoop('
    text = server.read_text().replace("strategy = OwnLoop(", own).replace('-evaluate"])', '-evaluate"]))')
    server.write_text(f"from byzflow_flower import Robust\n{text}")
    result = invoke_try(str(app_folder), "--aggregator", "loss_selection", *ONE_SHORT_RUN)
    assert result.exit_code == 0, result.output
    assert "app's server_loss" in result.stdout
    assert result.stdout.count(" 0.2000 ") == 3  # equal losses keep all clients, and the two attackers are clipped


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("evaluate", "message"), [("None", "pass evaluate_fn"), ("lambda *_: None", "in round 1")])
def test_loss_selection_is_refused_for_an_app_without_a_loss(app_folder: Path, evaluate: str, message: str) -> None:
    server = app_folder / "tried_app" / "server_app.py"
    server.write_text(server.read_text().replace("evaluate_fn=evaluate_held_out", f"evaluate_fn={evaluate}"))
    result = invoke_try(str(app_folder), "--aggregator", "loss_selection", *ONE_SHORT_RUN)
    assert result.exit_code != 0
    assert message in result.stderr


@pytest.mark.slow
def test_the_resumed_template_keeps_a_partition_out_until_it_is_readmitted(app_folder: Path, tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    write_app("tried-app", tmp_path / "new")
    outputs = {"robust-checkpoint": str(tmp_path / "run"), "audit-file": str(tmp_path / "audit.jsonl")}

    def count_nodes(rounds: int, keys: str) -> int:
        """Each simulation has new node ids."""
        app = load_app(tmp_path / "new" / "tried-app", f"num-server-rounds={rounds} local-epochs=1 {keys}")
        grid = LocalGrid(dict.fromkeys(range(10 * rounds, 10 * rounds + 5), app.client), run_config=app.config)
        app.server(grid, SimpleNamespace(run_config={**app.config, **outputs}))
        return len([audit for audit in read_audits(tmp_path / "audit.jsonl") if audit.step == "train"][-1].weights)

    assert count_nodes(1, "excluded-partitions='3'") == count_nodes(2, "excluded-partitions='3'") == 4
    with pytest.raises(FederationError, match=r'robust-readmit="23".*pyproject\.toml.*excluded-partitions'):
        count_nodes(3, "")
    assert count_nodes(3, 'robust-readmit="23"') == 5


@pytest.mark.slow
def test_the_template_takes_registered_ids_in_place_of_find_nodes(app_folder: Path, tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    write_app("tried-app", tmp_path / "new")
    server = tmp_path / "new" / "tried-app" / "tried_app" / "server_app.py"
    server.write_text(server.read_text().replace('find_nodes(grid, config, "excluded-partitions")', "[3]"))
    app = load_app(tmp_path / "new" / "tried-app", "num-server-rounds=1 local-epochs=1")
    grid = LocalGrid(dict.fromkeys(range(1, 6), app.client), run_config=app.config)
    app.server(grid, SimpleNamespace(run_config={**app.config, "audit-file": str(tmp_path / "audit.jsonl")}))
    assert set(read_audits(tmp_path / "audit.jsonl")[0].weights) == {1, 2, 4, 5}


@pytest.mark.slow
def test_the_template_takes_partitions_in_place_of_node_ids(app_folder: Path, tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    write_app("tried-app", tmp_path / "new")
    folder = tmp_path / "new" / "tried-app"
    config = "num-server-rounds=3 validator-partitions='8, 9' trusted-partitions=7 excluded-partitions='6'"
    plan = SimpleNamespace(seed=0, clients=10, f=2, aggregators=("auto",))
    trial, _ = _run_trial(load_app(folder, config), plan, "covert_push", "auto", str(tmp_path), lambda *_: None)
    last = trial.audit[-1]
    assert (last.trusted, last.set_aside, set(last.exclusions)) == ((7,), (6,), {0, 1})
    assert "partitions [8, 9]" in trial.note
    result = invoke_try(str(folder), "--run-config", "validator-partitions='10'")
    assert re.search(r"validator-partitions.*0 to 9", result.stderr)
