"""The edit with which `byzflow try` ends, in the names of the user's app."""

import ast
import json
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from flwr.serverapp.strategy import Strategy

from byzflow_flower import legacy
from byzflow_flower.digits.settings import VALIDATED
from byzflow_flower.robust.client_loss import ClientLoss
from byzflow_flower.robust.strategy import Robust, get_run
from byzflow_flower.robust.wrapped.privacy import find_privacy_wrappers
from byzflow_flower.robust.wrapped.wrapping import TRAIN_STEPS, find_custom_step

VALIDATION_LOSS = "ValidationLoss(model, validation_loader, criterion)"
IMPORT = re.compile(rb"^[ \t]*(?:from|import) +(\w+)", re.MULTILINE)
TORCH_PACKAGES = {b"torch", b"lightning", b"pytorch_lightning", b"transformers", b"fastai"}
OTHER_PACKAGES = {b"sklearn", b"tensorflow", b"keras", b"jax", b"mlx", b"numpy"}


def write_advice(strategy: Any, loss: object, f: int | None, server_file: Path) -> tuple[str, ...]:
    """Return the steps that protect an app. The last is code, whose last line works as it stands.

    `loss` is that of the trial, and `f` is None if the line without arguments tolerates its attackers. The code never
    calls the app's `evaluate_fn`, which may log its results, and has the test data.
    """
    if find_privacy_wrappers(strategy):  # the trial's aggregator would void the guarantee
        return ()
    is_older = not isinstance(strategy, Strategy)
    name, place = _find_strategy(server_file, is_older)
    imported, wrapper = ("legacy", "legacy.Robust") if is_older else ("Robust", "Robust")
    arguments = name if f is None else f'{name}, "auto", f={f}'
    needs = "about 200 clean samples that are no test data, your model, and the clients' training loss"
    validated = [
        f"from byzflow import ValidationLoss; from byzflow_flower import {imported}",
        f"{name} = {wrapper}({name}, server_loss={VALIDATION_LOSS})",
    ]
    if _uses_other_framework(server_file.parent):
        needs = "compute_loss: a function from an ArrayRecord to its loss on about 200 clean samples, not the test data"
        validated = [f"from byzflow_flower import {imported}", f"{name} = {wrapper}({name}, server_loss=compute_loss)"]
    if isinstance(loss, ClientLoss):
        needs = f"validator_ids: the ids of {len(loss.nodes)} nodes that you trust"
        validated = [
            "from byzflow_flower import ClientLoss, Robust",
            f"{name} = Robust({arguments}, server_loss=ClientLoss(validator_ids, {json.dumps(loss.metric)}))",
        ]
    robust = strategy.robust if isinstance(strategy, legacy.Robust) else strategy
    if isinstance(robust, Robust) and get_run(robust).aggregator.server_loss is not None:
        return "The app already validates, so it needs no edit. The recommended form is:", "\n".join(validated)
    step = f"To protect the app, install byzflow at the server, and paste the last line {place}."
    if isinstance(robust, Robust):
        step = "The app already has a Robust. Give it the arguments of the last line, in place of aggregator and f."
    elif own_step := find_custom_step(strategy, TRAIN_STEPS, averages=None):
        step += (
            f" {own_step} gets the robust mean in each reply. If it changes Flower's average or has a metric function, "
            'and needs only that mean, add strategy_metrics="median".'
        )
    better = f"That line is the column auto. The commented lines are {VALIDATED}, which needs {needs}."
    line = f"from byzflow_flower import {imported}; {name} = {wrapper}({arguments})"
    return step, better, "\n".join([*(f"# {text}" for text in validated), line])


def _uses_other_framework(folder: Path) -> bool:
    """Return whether the app's imports show that it has no model of torch, which `ValidationLoss` needs."""
    packages = {package for file in folder.glob("*.py") for package in IMPORT.findall(file.read_bytes())}
    return packages.isdisjoint(TORCH_PACKAGES) and not packages.isdisjoint(OTHER_PACKAGES)


def _find_strategy(file: Path, is_older: bool) -> tuple[str, str]:
    """Return the variable that holds the app's strategy, and the place for the edit; usual ones if none is found."""
    with suppress(OSError, SyntaxError, ValueError):
        for node in ast.walk(ast.parse(file.read_bytes())):
            match node:
                case ast.Call(ast.Attribute(ast.Name(name), "start"), args, keywords) if args or keywords:
                    if not is_older:
                        return name, f"before {name}.start(...) in {file.name}"
                case ast.keyword("strategy", ast.Name(name)) if is_older:
                    return name, f"before strategy={name} is passed on in {file.name}"
    return "strategy", "after your strategy is created, with your own name for it"
