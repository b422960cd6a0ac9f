"""`byzflow try` validates with the loss that an app offers, and ends with a line that works."""

import json
import sys
from math import nan

import pytest

from byzflow_flower import AttackedGrid
from byzflow_flower.cli.runs import Cell, Outcome, Plan
from byzflow_flower.cli.table import write_verdict
from byzflow_flower.digits.settings import VALIDATED
from tests.flower.commands import invoke_try
from tests.flower.federation import make_grid, measure_target_distance

APP = """
from flwr.app import Message, MetricRecord, RecordDict
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from tests.flower.federation import make_client, make_initial_model, measure_target_distance

def report_distance(message, metrics):
    metrics["{client_metric}"] = measure_target_distance(message.content["arrays"])
    return Message(RecordDict(dict(metrics=MetricRecord(metrics))), reply_to=message)

def measure_loss(number, arrays):
    return MetricRecord(dict(val_loss=measure_target_distance(arrays)))

def make_evaluate_fn():
    return measure_loss

clients, server = make_client(evaluate=report_distance), ServerApp()

@server.main()
def main(grid, context):
    fedavg = FedAvg(fraction_train={fraction})
    # paste
    return fedavg, fedavg.start(grid, make_initial_model(), 3, evaluate_fn={evaluate_fn})
"""
ARGUMENTS = ("--attack", "sign_flip(scale=8)", "--clients", "7")


@pytest.fixture
def app_writer(tmp_path, monkeypatch):
    def write_app_files(evaluate_fn="None", client_metric="error", fraction=1.0):
        components = 'serverapp = "advised:server"\nclientapp = "advised:clients"'
        (tmp_path / "pyproject.toml").write_text(f"[tool.flwr.app.components]\n{components}")
        code = APP.format(evaluate_fn=evaluate_fn, client_metric=client_metric, fraction=fraction)
        (tmp_path / "advised.py").write_text(code)
        return code

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield write_app_files
    sys.modules.pop("advised", None)


@pytest.mark.parametrize(
    ("evaluate_fn", "f"),
    [("measure_loss", 3), ("make_evaluate_fn()", 3), ("None", 2)],
)
def test_the_last_line_protects_the_app(app_writer, evaluate_fn, f):
    code = app_writer(evaluate_fn)
    invocation = invoke_try(*ARGUMENTS)
    assert invocation.exit_code == 0, invocation.output
    assert ("was skipped" in invocation.stdout) == (evaluate_fn == "None")
    names = {}
    exec(code.replace("# paste", invocation.stdout.splitlines()[-1]), names)
    strategy, result = names["main"](AttackedGrid(make_grid(), "sign_flip(scale=8)", f=f), None)
    assert strategy.f == f
    assert measure_target_distance(result.arrays) < 1


def test_clients_validate_if_only_they_report_a_loss(app_writer):
    code = app_writer(client_metric="test_loss")
    invocation = invoke_try("--json", "--metric", "test_loss", *ARGUMENTS)
    assert invocation.exit_code == 0, invocation.output
    report = json.loads(invocation.stdout)
    assert [cell["aggregator"] for cell in report["cells"]] == ["unprotected", "arc | caf", "auto", VALIDATED]
    assert "test_loss of partitions [5, 6]" in report["cells"][-1]["note"]
    assert report["cells"][-1]["accuracy"] < 1
    assert "validator_ids" in report["advice"][0]
    names = {}
    exec(code.replace("# paste", f"validator_ids = [105, 106]; {report['advice'][-1]}"), names)
    strategy, _ = names["main"](make_grid(7, dict.fromkeys([5, 6], names["clients"])), None)
    assert strategy.operator.needs_server_loss


def test_a_requested_column_is_not_skipped(app_writer):
    app_writer()
    assert "evaluates no loss" in invoke_try("--aggregator", VALIDATED, *ARGUMENTS).stderr


def test_an_attack_that_replaces_no_reply_is_an_error(app_writer):
    app_writer("measure_loss", fraction=0.0)
    invocation = invoke_try(*ARGUMENTS)
    assert (invocation.exit_code, invocation.stdout) == (2, "")
    assert "replaced no reply" in invocation.stderr


@pytest.mark.parametrize(
    ("metric", "result", "loses"),
    [("acc", 0.5, True), ("acc", 0.8, False), ("loss", 0.5, False), ("loss", 0.9, True), ("loss", nan, True)],
)
def test_the_summary_admits_that_the_recommended_column_loses(metric, result, loses):
    finals = {"mean": nan, "arc | caf": 0.8, VALIDATED: result}
    plan = Plan(("ipm",), tuple(finals), 2, 1, 7, 0, metric=metric, is_accuracy=metric == "acc")
    cells = tuple(Cell("ipm", name, (0.1, final), ()) for name, final in finals.items())
    sentence = write_verdict(Outcome(plan, cells, 0.0))[-1]
    assert f"recommend {VALIDATED}" in sentence
    assert ("arc | caf did better" in sentence) == loses
