"""A federation that can take no step from its start, or from where it resumed, ends with an error."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from click.testing import CliRunner

from byzflow.aggregation.state import load_state, save_state
from byzflow.cli import group
from byzflow.errors import FederationError, InvalidRun
from byzflow.federation import Checkpoint, Federation, LearnerNode
from byzflow.learning import load, make_model
from tests.sites.site_runs import SITES_FOLDER, SiteRun


def make_resuming_federation(folder, topology="star", **settings):
    split = load("synthetic", train=20, test=5, features=4)
    data = split.train_x, split.train_y
    nodes = [LearnerNode(make_model("softmax", (4,), 10), data, seed=k, **settings) for k in range(3)]
    return Federation(nodes, topology, "momentum | median", f=1, checkpoint=Checkpoint(folder, resume=True))


@pytest.mark.medium
@pytest.mark.parametrize("topology", ["star", "full"])
def test_an_aggregator_that_fails_in_each_round(tmp_path, topology):
    make_resuming_federation(tmp_path, topology).train(1)
    saved = load_state(file := Checkpoint(tmp_path).file)
    for memory in saved["memory"].values():
        memory["momentum"][0] = torch.zeros(7)
    save_state(file, saved)
    with pytest.raises(InvalidRun, match=r"rounds 2 to 4.*momentum"):
        make_resuming_federation(tmp_path, topology).train(100)


def test_nodes_that_all_fail_after_they_resumed(tmp_path):
    make_resuming_federation(tmp_path).train(1)
    with pytest.raises(FederationError, match=r"all 3 .*ZeroDivisionError"):
        make_resuming_federation(tmp_path, batch_attack=lambda batch: 1 / 0).train(100)


@pytest.mark.slow
def test_a_server_without_any_result_has_the_exit_code_1(tmp_path):
    description = tmp_path / "description.toml"
    CliRunner().invoke(group, ["describe", str(SITES_FOLDER / "sites.toml"), "-o", str(description)])
    settings = [f"data.description={description}", f"federation.checkpoint={tmp_path}"]
    settings += ["aggregation.aggregator=momentum | median", "server.bind_host=127.0.0.1"]
    SiteRun(tmp_path, *settings, "federation.rounds=1").run(dict.fromkeys(["server", 0, 1], "right.csv"))
    saved = load_state(file := Checkpoint(tmp_path).file)
    saved["memory"]["momentum"][0] = torch.zeros(7)
    save_state(file, saved)

    sites = SiteRun(tmp_path, *settings, "federation.rounds=3")
    workers = {node: sites.process(node, "right.csv") for node in (0, 1)}
    with ThreadPoolExecutor(1) as thread:
        outcomes = thread.submit(sites.finish, workers)
        arguments = ["node", str(SITES_FOLDER / "sites.toml"), "--id", "server", "--resume"]
        result = CliRunner().invoke(group, [*arguments, *(f"--set={setting}" for setting in sites.overrides)])
        outcomes.result()
    assert result.exit_code == 1
    assert " error " in result.stdout.splitlines()[-1]
    assert "momentum" in result.stdout.splitlines()[-1]
