"""Run by every rank: trains each feature with plain DDP and each mechanism, and under attack."""

from collections.abc import Callable, Iterable
from typing import Any
from unittest import mock

import lightning.pytorch as pl
import torch

from byzflow_lightning import RobustDDP
from byzflow_lightning.ddp import checks
from tests.lightning.model import Net, NetWithAttacker, TwoOptimizerNet
from tests.lightning.rank_training import (
    build_seeded,
    disable_local_links,
    fit_on_ranks,
    flatten_parameters,
    is_equal_on_all_ranks,
    make_float16_options,
)

# "after": the exchange begins after the backward pass, as it does for several optimizers or with a loss scale
MECHANISMS: dict[str, dict[str, Any]] = {"within": {}, "after": {}, "gather": {"trust": "gather"}}


# name -> (module, options of DDP, options of the Trainer)
FEATURES: dict[str, tuple[Callable[[], pl.LightningModule], dict[str, Any], Callable[[], dict[str, Any]]]] = {
    "plain": (Net, {}, dict),
    "adam": (lambda: Net(optimizer="adam", lr=0.01), {}, dict),
    "static graph": (Net, {"static_graph": True}, dict),
    "bucket views": (Net, {"gradient_as_bucket_view": True}, dict),
    "many buckets": (Net, {"bucket_cap_mb": 1e-4}, dict),
    "accumulation": (Net, {}, lambda: {"accumulate_grad_batches": 2, "limit_train_batches": 4}),
    "ragged accumulation": (Net, {}, lambda: {"accumulate_grad_batches": 2}),
    "clip norm": (Net, {}, lambda: {"gradient_clip_val": 0.05}),
    "clip value": (Net, {}, lambda: {"gradient_clip_val": 0.01, "gradient_clip_algorithm": "value"}),
    "bf16-mixed": (Net, {}, lambda: {"precision": "bf16-mixed"}),
    "16-mixed": (Net, {}, make_float16_options),
    "16-mixed fused": (lambda: Net(optimizer="fused", lr=0.01), {}, make_float16_options),
    "batch norm": (lambda: Net(norm=True), {}, dict),
    "unused on all": (lambda: Net(unused="all"), {"find_unused_parameters": True}, dict),
    "unused on one": (lambda: Net(unused="one"), {"find_unused_parameters": True}, dict),
    "two optimizers": (TwoOptimizerNet, {"find_unused_parameters": True}, dict),
    "clip by hand": (lambda: TwoOptimizerNet(clip=True), {"find_unused_parameters": True}, dict),
}

FEATURES_WITHOUT_OVERLAP = ("16-mixed", "16-mixed fused", "two optimizers", "clip by hand")
TWO_RANK_FEATURES = ("plain", "ragged accumulation", "batch norm")  # for two ranks


def deny_overlap(trainer: Any) -> bool:
    """In the place of `checks.can_overlap`."""
    return False


def compare_features_with_ddp(features: Iterable[str]) -> dict[str, Any]:
    reports: dict[str, Any] = {}
    for name in features:
        make, ddp, options = FEATURES[name]
        reference = build_seeded(make)
        start = flatten_parameters(reference)
        fit_on_ranks(reference, ddp, options())
        expected = flatten_parameters(reference)
        for mechanism, robust_options in MECHANISMS.items():
            if (mechanism == "within" and name in FEATURES_WITHOUT_OVERLAP) or (
                mechanism == "gather" and name not in TWO_RANK_FEATURES
            ):
                continue
            module = build_seeded(make)
            with mock.patch.object(
                checks, "can_overlap", checks.can_overlap if mechanism == "within" else deny_overlap
            ):
                fit_on_ranks(module, ddp, options(), RobustDDP("mean", **robust_options))
            reports[f"{name} / {mechanism}"] = {
                "difference": float((flatten_parameters(module) - expected).abs().max()),
                "moved": float((expected - start).abs().max()),
                "identical": is_equal_on_all_ranks(flatten_parameters(module), *module.buffers()),
            }
    return reports


def train_under_attacks() -> dict[str, Any]:
    """One of the ranks attacks."""
    reports: dict[str, Any] = {}
    for attack, aggregator, robust_options in (
        ("foe(tau=10)", "mean", {}),
        ("foe(tau=10)", None, {"f": 1, "trust": "gather"}),
        ("alie(z=40)", "mean", {}),
        ("alie(z=40)", "nnm | trimmed_mean", {"f": 1}),
        ("flipped loss", "mean", {}),
        ("flipped loss", None, {"f": 1}),
        ("flipped loss", "arc | caf", {"f": 1}),
        ("flipped loss", "median", {"f": 1}),
        ("nan", "mean", {}),
        ("nan", None, {"f": 1}),
        ("absent", "mean", {}),
        ("absent", "median", {"f": 1}),
    ):
        module, robust = (
            build_seeded(lambda attack=attack: NetWithAttacker(attack, lr=0.05)),
            RobustDDP(aggregator, **robust_options),
        )
        changes_gradient = attack != "flipped loss"  # it changes its gradient after the backward pass
        with mock.patch.object(checks, "can_overlap", deny_overlap if changes_gradient else checks.can_overlap):
            fit_on_ranks(module, {}, {"max_epochs": 3}, robust)
        reports[f"{attack} / {aggregator}"] = {
            "accuracy": module.accuracy(),
            "identical": is_equal_on_all_ranks(flatten_parameters(module)),
            "rejected": dict(robust.reducer.record.rejected),
            "ignored": dict(robust.reducer.record.ignored),
            "steps": module.trainer.global_step,
        }
    for aggregator, robust_options in (("median", {"f": 1}), ("mean", {})):
        module, robust = build_seeded(lambda: NetWithAttacker("nan", lr=0.05)), RobustDDP(aggregator, **robust_options)
        trainer = fit_on_ranks(module, {}, make_float16_options() | {"max_epochs": 3}, robust)
        scale = torch.tensor(trainer.precision_plugin.scaler.get_scale())
        reports[f"16-mixed nan / {aggregator}"] = {
            "accuracy": module.accuracy(),
            "identical": is_equal_on_all_ranks(flatten_parameters(module), scale),
            "scale": float(scale),
        }
    return reports


def compare_features_between_machines() -> dict[str, Any]:
    with disable_local_links():
        return compare_features_with_ddp(TWO_RANK_FEATURES)
