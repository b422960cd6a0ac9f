"""Trains with the callbacks that a stored checkpoint holds, on ranks of `tests.lightning.shared_ranks`."""

import sys

import torch

import byzflow.upgrade
from byzflow_lightning import AttackedDDP, RankWatch, RobustDDP
from tests.data.inputs.saved_callbacks.write import Module, make_loader
from tests.lightning.small_models import fit_module


def load_hyperparameters(file, is_plain):
    """Return them as Lightning loads them, or else through `byzflow.upgrade`."""
    vars(sys.modules["__main__"]).setdefault("Module", Module)  # up to 0.7, running workers held their module
    if is_plain:
        return Module.load_from_checkpoint(file, weights_only=False).hparams
    return torch.load(file, pickle_module=byzflow.upgrade, weights_only=False)["hyper_parameters"]


def fit_on_ranks(*callbacks, strategy="ddp"):
    """Return the weights. Rank 2 sends NaN."""
    module = Module([], {})
    fit_module(module, make_loader(), *callbacks, strategy=strategy, devices=4, max_epochs=1)
    return module.layer.weight.tolist()


def fit_running_callbacks(file, make_expected):
    callbacks = load_hyperparameters(file, is_plain=True)["callbacks"]
    weights = fit_on_ranks(*callbacks)
    return weights, fit_on_ranks(*make_expected()), dict(callbacks[0].reducer.record.rejected)


def fit_unused_callbacks(file, is_plain):
    """Return the weights under each protection, and the suspects of the watch."""
    unused = load_hyperparameters(file, is_plain)["unused"]
    unused["strategy"]._start_method = "popen"  # the ranks are running
    results = {
        "new": fit_on_ranks(RobustDDP("median", f=1)),
        "ddp": fit_on_ranks(unused["ddp"], unused["watch"]),
        "strategy": fit_on_ranks(strategy=unused["strategy"]),
        "suspects": list(unused["watch"].suspects()),
    }
    if "auto" in unused:
        results["auto"] = fit_on_ranks(unused["auto"])
        results["new auto"] = fit_on_ranks(RobustDDP("auto", f=1))
    return results


def make_watched():
    return RobustDDP("median", f=1), RankWatch(1)


def make_attacked():
    return RobustDDP("median", f=1), AttackedDDP("backdoor", ranks=[1])
