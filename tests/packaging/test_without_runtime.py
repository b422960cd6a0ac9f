"""Users of Flower, Lightning and `RobustServer` need none of the standalone runtime."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.ports import choose_lightning_port

RUN_WITHOUT_RUNTIME = """
import runpy, sys

for package in "actors benchmark cli config experiments federation graph learning ledger topology transport".split():
    sys.modules[f"byzflow.{package}"] = None  # its import fails, also in forked ranks
runpy.run_path(sys.argv[1], run_name="__main__")
"""


@pytest.mark.slow
def test_the_integrations_train_and_report_without_the_runtime(tmp_path):
    command = [sys.executable, "-c", RUN_WITHOUT_RUNTIME, Path(__file__).with_name("check_training.py")]
    environment = os.environ | choose_lightning_port()
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=600)
    assert result.returncode == 0, result.stderr
    assert "None in sys.modules" not in result.stderr  # as in the warning about a plugin that does not load


RUN_PEERS = """
import sys

for package in "benchmark cli config experiments federation graph learning ledger".split():
    sys.modules[f"byzflow.{package}"] = None
from byzflow import GossipPeer, make_verdict

files = [module.__file__ for name, module in sys.modules.items() if name.startswith("byzflow") and module]
print(sum(len(open(file, "rb").readlines()) for file in files))

from tests.federation.loop_peers import make_models, run_sites, shift_model

def run_site(peers, index):
    with GossipPeer(models[index], peers, index, sizes=sizes) as peer:
        shift_model(models[index])
        peer.mix()
    return make_verdict(peer)

for sizes in None, [1, 2, 3]:
    models = make_models(3)
    assert all(run_sites(run_site, 3))
"""


@pytest.mark.slow
def test_gossip_peers_train_without_the_simulator():
    root = Path(__file__).parents[2]
    result = subprocess.run([sys.executable, "-c", RUN_PEERS], cwd=root, capture_output=True, text=True, timeout=600)
    assert result.returncode == 0, result.stderr
    assert "None in sys.modules" not in result.stderr
    assert 0 < int(result.stdout) < 25_000  # lines, before the plugins load
