"""Modules, callbacks and states that earlier releases of byzflow_lightning have stored open whole, and then work."""

import io
import pickle
from functools import partial
from pathlib import Path

import pytest
import torch

pytest.importorskip("lightning")

from lightning.pytorch import Trainer

import byzflow.upgrade
from byzflow.common.files import formats
from byzflow.errors import NewerFormat
from byzflow_lightning import RobustDDP, VirtualWorkers
from tests.data.inputs.saved_callbacks.write import Module, make_loader
from tests.federation.loop_peers import WAIT_S
from tests.lightning import gossip_sites
from tests.lightning.shared_ranks import call_on_ranks, stop_ranks
from tests.lightning.small_models import QUIET_OPTIONS, fit_module, silence_lightning
from tests.upgrade import lightning_ranks
from tests.upgrade.lightning_ranks import load_hyperparameters

INPUTS = Path(__file__).parents[1] / "data" / "inputs"
CALLBACKS = INPUTS / "saved_callbacks"
IS_PLAIN = {"0.3": False, "0.7": False, "0.12": False, "0.13": True, "0.14": True, "0.15": True}
"""Release -> whether Lightning itself must load a checkpoint that has callbacks among its hyperparameters."""
OLD_WRAPPER = (
    b"\x80\x02cbyzflow_lightning.ddp.loaders\nSizedLoader\nq\x00)\x81q\x01}q\x02(X\x06\x00\x00\x00"
    b"loaderq\x03]q\x04(K\x01K\x02eX\x06\x00\x00\x00lengthq\x05K\x02X\x0f\x00\x00\x00should_contin"
    b"ueq\x06c__builtin__\nbool\nq\x07ub."
)


@pytest.fixture(scope="module", autouse=True)
def shared_ranks():
    yield
    stop_ranks()


def load_unused(release):
    return load_hyperparameters(CALLBACKS / release / "workers.ckpt", IS_PLAIN[release])["unused"]


def fit_workers(workers, **options):
    module = Module([], {})
    fit_module(module, make_loader(), workers, max_epochs=1, **options)
    return module.layer.weight.tolist()


# Callbacks among the hyperparameters


@pytest.mark.medium
@pytest.mark.parametrize("release", IS_PLAIN)
def test_running_workers_keep_their_last_step_and_train_like_new_ones(release):
    (workers,) = load_hyperparameters(CALLBACKS / release / "workers.ckpt", IS_PLAIN[release])["callbacks"]
    assert workers.aggregation.n == 4
    assert b"Module" not in pickle.dumps(workers)
    assert fit_workers(workers) == fit_workers(VirtualWorkers(4, 1, "backdoor", "momentum | median", momentum=0.5))


@pytest.mark.medium
@pytest.mark.parametrize("release", [release for release in IS_PLAIN if release != "0.3"])
def test_workers_with_auto_train(release):
    workers = load_unused(release)["auto workers"]
    assert torch.tensor(fit_workers(workers)).isfinite().all()
    assert "auto_rule" in workers.state_dict()


@pytest.mark.medium
@pytest.mark.parametrize("release", ["0.13", "0.14", "0.15"])
def test_a_trainer_resumes_from_a_checkpoint_with_callbacks(release):
    workers = VirtualWorkers(4, 1, "backdoor", "momentum | median")
    with silence_lightning():
        trainer = Trainer(callbacks=[workers], max_steps=3, **QUIET_OPTIONS)
        trainer.fit(Module([], {}), make_loader(), ckpt_path=CALLBACKS / release / "workers.ckpt", weights_only=False)
    assert (trainer.global_step, workers.beta) == (3, 0.5)


@pytest.mark.parametrize("release", ["0.3", "0.7"])
def test_a_checkpoint_with_the_live_parts_of_a_reducer_fails_at_once_without_the_upgrade(release):
    with pytest.raises(ModuleNotFoundError, match="byzflow"):
        load_hyperparameters(CALLBACKS / release / "workers.ckpt", is_plain=True)


@pytest.mark.slow
@pytest.mark.parametrize("release", IS_PLAIN)
def test_unused_callbacks_and_strategies_protect_like_new_ones(release):
    file = CALLBACKS / release / "workers.ckpt"
    results = call_on_ranks(4, lightning_ranks.fit_unused_callbacks, file, IS_PLAIN[release])
    assert results["ddp"] == results["strategy"] == results["new"]
    assert results.get("auto") == results.get("new auto")
    assert results["suspects"] == [2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "make_new"),
    [
        ("0.13/ranks.ckpt", lightning_ranks.make_watched),
        ("0.15/ranks.ckpt", lightning_ranks.make_watched),
        ("0.15/attacked.ckpt", lightning_ranks.make_attacked),
    ],
)
def test_running_callbacks_keep_their_results_and_train_like_new_ones(name, make_new):
    robust, _ = load_hyperparameters(CALLBACKS / name, is_plain=True)["callbacks"]
    assert robust.reducer.record.rejected == {2: 2}
    assert "rank 2" in str(byzflow.make_verdict(robust))
    weights, expected, rejected = call_on_ranks(4, lightning_ranks.fit_running_callbacks, CALLBACKS / name, make_new)
    assert weights == expected
    assert rejected == {2: 5}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("release", "name"),
    [("0.12", "gossip"), ("0.13", "gossip"), ("0.14", "gossip"), ("0.15", "gossip"), ("0.15", "attacked gossip")],
)
def test_a_gossip_callback_mixes(release, name):
    callbacks = [load_unused(release)[name] for _ in range(3)]
    assert callbacks[0].__verdict__() is None

    def run_site(peers, index):
        callback = callbacks[index]
        callback._make_peer = partial(callback._make_peer, peers=peers, index=index, timeout=WAIT_S)
        if name == "attacked gossip":
            callback._make_peer = partial(callback._make_peer, attackers=[2])
        module = gossip_sites.Plain()
        trainer = Trainer(callbacks=[callback], max_epochs=1, **QUIET_OPTIONS)
        trainer.fit(module, gossip_sites.Batches(index, 4), gossip_sites.Batches(9, 1))
        return callback._peer.round

    with silence_lightning():
        assert gossip_sites.run_trainers(run_site) == [2, 2, 2]


# Modules and loaders


@pytest.mark.medium
@pytest.mark.parametrize("release", ["7c9663f", "085cdee", "4cdd64a"])
def test_a_module_that_was_saved_during_fit_needs_the_upgrade_and_trains(release):
    file = INPUTS / "saved_modules" / f"{release}.pt"
    with pytest.raises((ModuleNotFoundError, TypeError), match=r"byzflow_lightning|Hook"):
        torch.load(file, weights_only=False)
    saved = torch.load(file, pickle_module=byzflow.upgrade, weights_only=False)
    module = saved["module"]
    before = module.layer.weight.clone()
    assert torch.allclose(module(torch.ones(1, 32)), saved["output"], atol=1e-6)
    assert b"byzflow" not in pickle.dumps(module)
    fit_module(module, None, max_steps=1)
    assert not torch.equal(module.layer.weight, before)


def test_the_wrapper_of_a_loader_opens():
    loader = byzflow.upgrade.load(io.BytesIO(OLD_WRAPPER))
    assert list(pickle.loads(pickle.dumps(loader))) == [1, 2]


# States


@pytest.mark.medium
def test_states_of_the_first_format_are_read():
    """They called the aggregator "operator", and those of `RobustDDP` were the callback's."""
    workers, memory = VirtualWorkers(4, 1, "sign_flip", "momentum | median"), {"momentum": []}
    workers.load_state_dict({"n": 4, "momentum": 0.9, "ranks": [{"momenta": {}, "operator": memory}]})
    module = Module([], {})
    workers.on_fit_start(fit_module(module, make_loader(), max_steps=1), module)
    assert workers.state_dict()["ranks"][0]["aggregator"] == memory
    ranks, memories = RobustDDP("momentum | mean"), [{"momentum": [torch.zeros(4), torch.ones(4)]}]
    ranks.load_state_dict({"operator": "momentum | mean", "memories": memories, "times_left_out": {}})
    assert ranks.reducer.state_dict()["memories"] == memories


@pytest.mark.parametrize("make_owner", [lambda: VirtualWorkers(4), lambda: RobustDDP().reducer])
def test_a_newer_state_is_refused(make_owner):
    with pytest.raises(NewerFormat, match="upgrade byzflow"):
        make_owner().load_state_dict({"format": formats.LIGHTNING + 1, "ranks": 4})
