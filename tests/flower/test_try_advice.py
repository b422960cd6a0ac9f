"""`byzflow try` validates with the loss that an app offers, and ends with a line that works."""

import json
import sys
from math import nan

import pytest
from flwr.serverapp.strategy import FedAvg

from byzflow_flower import AttackedGrid
from byzflow_flower.audit.trail import AuditTrail
from byzflow_flower.cli.runs import Cell, Outcome, Plan
from byzflow_flower.cli.table import write_verdict
from byzflow_flower.cli.try_advice import write_advice
from byzflow_flower.digits.settings import VALIDATED
from tests.flower.commands import invoke_try
from tests.flower.federation import make_grid, measure_target_distance

pytestmark = pytest.mark.medium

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


@pytest.mark.parametrize(("imports", "loss"), [("", "compute_loss)"), ("import torch", "ValidationLoss(")])
def test_only_an_app_with_torch_is_advised_to_use_validation_loss(tmp_path, imports, loss):
    (tmp_path / "task.py").write_text(f"from sklearn.metrics import log_loss\n{imports}")
    assert f"server_loss={loss}" in write_advice(FedAvg(), None, None, tmp_path / "server_app.py")[-1]


@pytest.mark.parametrize(("evaluate_fn", "f"), [("measure_loss", 3), ("make_evaluate_fn()", 2), ("None", 2)])
def test_the_last_line_protects_the_app(app_writer, evaluate_fn, f):
    code = app_writer(evaluate_fn)
    invocation = invoke_try(*ARGUMENTS, "--f", str(f))
    assert invocation.exit_code == 0, invocation.output
    edit = invocation.stdout.partition("# from byzflow import ValidationLoss")[2]
    assert "server_loss=ValidationLoss(" in edit
    assert evaluate_fn not in edit
    assert ("was skipped" in invocation.stdout) == (evaluate_fn == "None")
    names = {}
    exec(code.replace("# paste", invocation.stdout.splitlines()[-1]), names)
    strategy, result = names["main"](AttackedGrid(make_grid(), "sign_flip(scale=8)", f=f), None)
    assert strategy.f == f
    assert measure_target_distance(result.arrays) < 1


def test_a_named_auto_gets_the_given_f(app_writer, monkeypatch):
    app_writer("measure_loss")
    tolerated = set()
    monkeypatch.setattr(AuditTrail, "log_verdict", lambda trail: tolerated.add(trail.training[-1].basis["f"]))
    assert invoke_try(*ARGUMENTS, "--aggregator", "auto", "--f", "1").exit_code == 0
    assert tolerated == {1}


def test_clients_validate_if_only_they_report_a_loss(app_writer):
    code = app_writer(client_metric="test_loss")
    invocation = invoke_try("--json", "--metric", "test_loss", *ARGUMENTS)
    assert invocation.exit_code == 0, invocation.output
    report = json.loads(invocation.stdout)
    assert [cell["aggregator"] for cell in report["cells"]] == ["unprotected", "auto", VALIDATED]
    assert "test_loss of partitions [5, 6]" in report["cells"][-1]["note"]
    assert report["cells"][-1]["accuracy"] < 1
    assert "validator_ids" in report["advice"][1]
    names = {}
    edit = [line.removeprefix("# ") for line in report["advice"][-1].splitlines()[:-1]]
    exec(code.replace("# paste", "; ".join(["validator_ids = [105, 106]", *edit])), names)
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


def test_the_column_auto_does_not_validate_beside_the_one_that_does(app_writer, tmp_path):
    own = "from byzflow_flower import Robust; fedavg = Robust(fedavg, server_loss=measure_target_distance)"
    (tmp_path / "advised.py").write_text(app_writer("measure_loss").replace("# paste", own))
    cells = json.loads(invoke_try("--json", *ARGUMENTS).stdout)["cells"]
    assert ["no validation data" in cell["note"] for cell in cells] == [False, True, False]
    _, alone = json.loads(invoke_try("--json", "--aggregator", "auto", *ARGUMENTS).stdout)["cells"]
    assert "the app's server_loss" in alone["note"]


OLDER_APP = """
import numpy as np
from flwr.client import ClientApp, NumPyClient
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg

class Site(NumPyClient):
    def __init__(self, seed):
        self.target = np.random.default_rng(seed).normal(1, 0.1, 50)

    def fit(self, arrays, config):
        return [(arrays[0] + self.target) / 2], 10, dict()

    def evaluate(self, arrays, config):
        return float(np.square(arrays[0] - 1).mean()), 10, dict()

def evaluate(number, arrays, config):
    return float(np.square(arrays[0] - 1).mean()), dict()

def make_server(context):
    fedavg = FedAvg(initial_parameters=ndarrays_to_parameters([np.zeros(50)]), evaluate_fn={evaluate_fn})
    # paste
    return ServerAppComponents(strategy=fedavg, config=ServerConfig(num_rounds=4))

clients = ClientApp(lambda context: Site(context.node_id).to_client())
server = ServerApp(server_fn=make_server)
"""


@pytest.mark.parametrize("evaluate_fn", ["evaluate", "None"])
def test_an_app_of_the_older_api_is_tried_before_and_after_the_edit(app_writer, tmp_path, evaluate_fn):
    app_writer()
    code = OLDER_APP.format(evaluate_fn=evaluate_fn)
    for is_edited in False, True:
        (tmp_path / "advised.py").write_text(code)
        sys.modules.pop("advised", None)
        invocation = invoke_try("--json", *ARGUMENTS)
        assert invocation.exit_code == 0, invocation.output
        report = json.loads(invocation.stdout)
        plain, *robust = (cell["accuracy"] for cell in report["cells"])
        assert len(robust) == (1 if evaluate_fn == "None" else 2)
        assert max(robust) < 0.05 < 10 < plain
        assert report["audit"]["weights"]["0"] == 0
        assert ("already has a Robust" in report["advice"][0]) == is_edited
        code = code.replace("# paste", report["advice"][-1].splitlines()[-1])


@pytest.mark.parametrize("has_start", [False, True])
def test_an_own_loop_is_refused_before_it_trains_but_a_warm_up_is_not(app_writer, tmp_path, has_start):
    loop = "grid.send_and_receive([Message(RecordDict(dict(arrays=make_initial_model())), 6, 'train')])"
    code = app_writer("measure_loss").replace("# paste", loop)
    (tmp_path / "advised.py").write_text(code if has_start else code.rpartition("    return fedavg")[0] + "    1 / 0")
    invocation = invoke_try("--attack", "none", "--clients", "7")
    assert (invocation.exit_code, "RobustServer" in invocation.stderr) == ((0, False) if has_start else (2, True))
