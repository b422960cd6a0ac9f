"""`AttackedGossip` at five sites."""

import pickle

import lightning.pytorch as pl
import pytest

import byzflow
from byzflow_lightning import AttackedGossip
from tests.federation.loop_peers import WAIT_S, run_sites
from tests.lightning.gossip_sites import QUIET, Batches, Plain, make_batches


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("aggregator", "learns"), [("mean", False), ("auto", True)])
def test_an_attack_ruins_only_unprotected_sites(aggregator, learns, caplog):
    modules = [Plain(index) for index in range(5)]

    def run_site(peers, index):
        gossip = AttackedGossip(peers, index, "ipm(tau=6)", attackers=[4], aggregator=aggregator, timeout=WAIT_S)
        gossip = pickle.loads(pickle.dumps(gossip))
        trainer = pl.Trainer(max_epochs=8, callbacks=[gossip], enable_checkpointing=False, **QUIET)
        trainer.fit(modules[index], Batches(index))
        return byzflow.make_verdict(gossip).suspects

    suspects = run_sites(run_site, 5)
    assert bool(modules[0].compute_loss(make_batches(9)[0]) < 0.5) == learns
    assert suspects[0] == ["node 4"]
    summaries = [line for line in caplog.messages if line.startswith("Summary of the attack: node 4 sent ipm")]
    assert len(summaries) == 5
    assert all("found node 4 (suspect" in line and "log attack_success" in line for line in summaries)
