"""A Trainer says so if its gossip ends early, restarts, or does not mix."""

import signal
import threading
from contextlib import suppress

import pytest
import torch
from lightning.pytorch import Trainer, callbacks
from lightning.pytorch.utilities.exceptions import SIGTERMException

from byzflow import make_verdict
from byzflow_lightning import RobustGossip
from tests.docs.pages import ROOT
from tests.federation.loop_peers import WAIT_S, are_equal, flatten_model, make_addresses
from tests.lightning import gossip_sites as sites
from tests.lightning.gossip_sites import QUIET, Batches, fit_sites, make_modules, run_trainers

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.medium]  # Lightning's advice and deprecations


@pytest.mark.parametrize(
    ("every_n_steps", "limit", "plans"),
    [
        (2, {"max_epochs": 2}, "8 here, 2 at node 0, 2 at node 1"),
        (None, {"max_steps": 8}, "1 here, 4 at node 0, 4 at node 1"),
        (2, {"max_steps": 8}, ""),
        (None, {"max_epochs": 2}, ""),
    ],
)
def test_unequal_plans_are_named_at_the_start_and_a_cut_in_the_verdict(every_n_steps, limit, plans, caplog):
    modules = make_modules(sites.Plain)

    def run_site(peers, index):
        gossip = RobustGossip(peers, index, timeout=WAIT_S, every_n_steps=every_n_steps)
        trainer = Trainer(callbacks=[gossip], enable_checkpointing=False, **limit, **QUIET)
        trainer.fit(modules[index], Batches(index, 8 if index == 2 else 2))
        return make_verdict(gossip).training.get("cut short", "")

    cuts = run_trainers(run_site)
    assert caplog.text.count("plan different numbers") == (3 if plans else 0)
    assert plans in caplog.text
    assert ["for node 2" in cut and "max_steps" in cut for cut in cuts] == [plans.startswith("8")] * 3


@pytest.mark.parametrize("resumes", [False, True])
def test_a_restarted_trainer_is_told_of_ckpt_path(resumes, tmp_path, caplog):
    modules = make_modules(sites.Plain)
    has_mixed = threading.Barrier(3, timeout=WAIT_S)
    is_back = threading.Event()

    def fail(trainer, module):
        if trainer.current_epoch == 3:
            has_mixed.wait()
            if module.index == 2:
                trainer.save_checkpoint(tmp_path / "last.ckpt")
                raise ZeroDivisionError
            is_back.wait(WAIT_S)

    def run_site(peers, index):
        def fit(hook, checkpoint=None):
            chosen = [RobustGossip(peers, index, timeout=WAIT_S), callbacks.LambdaCallback(**hook)]
            trainer = Trainer(callbacks=chosen, max_epochs=5, enable_checkpointing=False, **QUIET)
            trainer.fit(modules[index], Batches(index), ckpt_path=checkpoint)

        with suppress(ZeroDivisionError):
            return fit({"on_train_epoch_start": fail})
        return fit({"on_train_start": lambda *_: is_back.set()}, tmp_path / "last.ckpt" if resumes else None)

    run_trainers(run_site)
    assert caplog.text.count("behind the run, which has finished 3 mixes") == (0 if resumes else 1)
    assert ("ckpt_path=" in caplog.text) != resumes


class MasterWeights(torch.optim.SGD):
    def step(self, closure):
        closure()
        for array in self.param_groups[0]["params"]:
            master = self.state[array].setdefault("master", array.detach().double())
            array.data.copy_(master.sub_(0.05 * array.grad))


class Lookahead(torch.optim.SGD):
    def step(self, closure):
        arrays = self.param_groups[0]["params"]
        slow = vars(self).setdefault("slow", [array.detach().clone() for array in arrays])
        super().step(closure)
        for copy, array in zip(slow, arrays, strict=True):
            array.data.copy_(copy.lerp_(array.detach(), 0.5))


class OwnAdam(torch.optim.Adam):
    pass


@pytest.mark.parametrize(("kind", "count"), [(MasterWeights, 3), (Lookahead, 3), (OwnAdam, 0), (torch.optim.ASGD, 0)])
def test_an_optimizer_with_its_own_weights_is_named_once(kind, count, caplog):
    class Optimized(sites.Plain):
        def configure_optimizers(self):
            return kind(self.parameters(), 0.05)

    fit_sites(make_modules(Optimized))
    assert caplog.text.count(f"{kind.__name__} keeps its own copy") == count


@pytest.mark.slow
def test_sigterm_ends_the_wait_for_other_peers():
    terminate = callbacks.LambdaCallback(on_train_start=lambda *_: signal.raise_signal(signal.SIGTERM))
    gossip = RobustGossip(make_addresses(3), 0, timeout=WAIT_S)
    with pytest.raises(SIGTERMException):
        Trainer(callbacks=[terminate, gossip], enable_checkpointing=False, **QUIET).fit(sites.Plain(), Batches(0))
    assert "byzflow gossip" not in [thread.name for thread in threading.enumerate()]


def test_a_subclass_that_never_joins_is_named(monkeypatch, caplog):
    monkeypatch.setattr(RobustGossip, "on_train_start", lambda *arguments: None)
    fit_sites(make_modules(sites.Plain), max_epochs=1)
    assert caplog.text.count("never joined") == 3


def test_a_metric_of_the_training_counts_at_each_check():
    class Constant(sites.Plain):
        def training_step(self, batch, batch_idx):
            self.log("constant", 1.0)
            return self.compute_loss(batch)

    def make_stopper(index):
        return [callbacks.EarlyStopping("constant", patience=2, check_on_train_epoch_end=False)]

    results = fit_sites(make_modules(Constant), make_stopper, {"every_n_steps": 99}, val_check_interval=1)
    assert [trainer.global_step for trainer, _ in results] == [3] * 3


def test_a_checkpoint_of_0_13_resumes_with_its_own_model_and_its_next_mix(caplog):
    """Version 0.13.0 wrote it at step 4, with `every_n_steps=3`."""
    file = ROOT / "tests" / "data" / "inputs" / "robust_gossip_0.13.ckpt"
    own = torch.load(file)["byzflow_unmixed_model"]["arrays"]
    modules = make_modules(sites.Stored)
    starts = {}

    def note(trainer, module, *_):
        starts[trainer.global_step, module.index] = flatten_model(module)
        if trainer.global_step == 4:
            torch.testing.assert_close({name: torch.nn.Module.state_dict(module)[name] for name in own}, own)

    noting = callbacks.LambdaCallback(on_train_batch_start=note)
    fit_sites(modules, lambda index: [noting], {"every_n_steps": 3, "aggregator": "mean"}, [file] * 3, max_epochs=3)
    assert [step for step in range(5, 12) if starts[step, 0].allclose(starts[step, 1], atol=1e-6)] == [6, 9]
    assert are_equal(modules)
    assert "WARNING  byzflow" not in caplog.text
