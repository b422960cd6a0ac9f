"""The examples to which the pages about gossip, workers and plugins lead."""

import asyncio
import re
import runpy
import shlex
from importlib.util import find_spec

import pytest

from tests.docs.pages import ROOT, find_code_blocks, make_server_app_namespace, run_shell

EXAMPLES = ROOT / "examples"


def test_the_pipeline_example(capsys):
    asyncio.run(runpy.run_path(str(EXAMPLES / "pipeline.py"))["main"]())
    assert capsys.readouterr().out.splitlines() == [
        "count: 10",
        "aggregate: tensor([1., 1., 1., 1.])",
        "radius: 28",  # nnm mixes a far update from two of 50 and five of 1: 15, in four coordinates
        "norms: " + "2.0 " * 7 + "100.0 100.0",
    ]


@pytest.mark.slow
def test_the_example_of_own_operators(capsys):
    runpy.run_path(str(EXAMPLES / "own_operators.py"), run_name="__main__")
    assert capsys.readouterr().out.splitlines() == [
        "steady: tensor([3.])",
        "without: tensor([2.])",
        "largest: tensor([100.])",
        "backwards: tensor([[-4.]])",
    ]


@pytest.mark.slow
@pytest.mark.weekly
def test_the_diloco_example(capsys):
    runpy.run_path(str(EXAMPLES / "diloco.py"), run_name="__main__")
    output = capsys.readouterr().out
    mean, auto = map(float, re.findall(r"accuracy ([\d.]+)", output))
    assert mean + 0.05 < auto > 0.9
    assert "suspect: node 1" in output


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.skipif(find_spec("nvflare") is None, reason="needs nvflare")
def test_the_flare_example(tmp_path):
    process = run_shell(f"python -B {shlex.quote(str(EXAMPLES / 'flare' / 'job.py'))}", tmp_path)
    assert process.returncode == 0, process.stderr
    assert float(re.findall(r"auto: accuracy ([\d.]+)", process.stdout)[0]) > 0.9
    assert "suspect: site-1" in process.stdout


@pytest.mark.slow
def test_the_readme_adds_gossip_to_a_flower_app():
    names = make_server_app_namespace()  # imports Flower without its warnings
    from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp

    from byzflow_flower import LocalGrid

    app = ClientApp()

    @app.train()
    def train(message, context):
        weights = message.content["arrays"]["weights"].numpy()
        if context.node_config["partition-id"] == 3:
            weights = weights + 1e6
        stepped = ArrayRecord({"weights": Array(weights + (1 - weights) / 2)})
        return Message(RecordDict({"arrays": stepped, "metrics": MetricRecord({"num-examples": 10})}), reply_to=message)

    client, server = find_code_blocks((EXAMPLES / "flower_gossip" / "README.md").read_text(), "python")
    exec(client.text, {"app": app})
    names["grid"] = LocalGrid(dict.fromkeys(range(8), app))
    exec(server.text, names)
    strategy = names["strategy"]
    honest = [model["weights"].numpy()[0] for node, model in strategy.models.items() if node != 3]
    assert honest == pytest.approx([1 - 2**-5] * 7)
    assert strategy.audit[-1].consensus_distance < 0.01
