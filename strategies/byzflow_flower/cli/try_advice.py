"""The line of code with which `byzflow try` ends, in the names of the user's app."""

from __future__ import annotations

import ast
import json
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from flwr.serverapp.strategy import Strategy

from byzflow_flower.cli.try_loss import EvaluationLoss
from byzflow_flower.digits.settings import VALIDATED
from byzflow_flower.robust.client_loss import ClientLoss
from byzflow_flower.robust.privacy import find_privacy_wrappers
from byzflow_flower.robust.strategy import Robust, get_server_loss


class _StartSource(NamedTuple):
    """The place of the app's call of `start`, and the code of its strategy and of its `evaluate_fn`."""

    place: str = "before strategy.start(...), with your own names"
    strategy: str = "strategy"
    evaluate_fn: str = "evaluate_fn"


def write_advice(strategy: Strategy, loss: object, f: int, server_file: Path) -> tuple[str, ...]:
    """Return the steps that protect an app as a trial with this loss did. The last is a line of code."""
    if find_privacy_wrappers(strategy):  # the trial's aggregator would void the guarantee
        return ()
    source = _find_start(server_file)
    arguments = _format_arguments(loss, f, source)
    has_own_loss = get_server_loss(strategy) is not None
    imports = "Robust"
    if isinstance(loss, ClientLoss):
        imports = "ClientLoss, Robust"
        arguments += f", server_loss=ClientLoss(validator_ids, {json.dumps(loss.metric)})"
    wrapped = f"{source.strategy} = Robust({source.strategy}, {arguments})"
    if has_own_loss:
        return "The app already validates. Keep its other arguments; the recommended form is:", wrapped
    steps = []
    if isinstance(loss, ClientLoss):
        steps.append(f"The column {VALIDATED} needs validator_ids: the ids of {len(loss.nodes)} nodes that you trust.")
    elif loss is None:
        steps.append(
            f"The line below gives the column auto. We recommend {VALIDATED}, which needs a loss: give Robust a "
            "server_loss on about 200 samples, or a ClientLoss."
        )
    if isinstance(strategy, Robust):
        return *steps, "The app already has a Robust. Give it these arguments, in place of aggregator and f:", wrapped
    steps.append(
        f"To protect the app from attackers like these {f}, install byzflow at the server, train at least "
        f"{2 * f + 1} clients in each round, and paste this line {source.place}:"
    )
    return *steps, f"from byzflow_flower import {imports}; {wrapped}"


def _format_arguments(loss: object, f: int, source: _StartSource) -> str:
    if isinstance(loss, EvaluationLoss):
        result = f"(0, model)[{json.dumps(loss.metric)}]"
        if source.evaluate_fn.isidentifier():
            return f"server_loss=lambda model: {source.evaluate_fn}{result}"
        return f"server_loss=lambda model, evaluate={source.evaluate_fn}: evaluate{result}"  # it may load data
    if callable(loss):
        return "server_loss=validation_loss"
    return f'"auto", f={f}'


def _find_start(file: Path) -> _StartSource:
    """Return the first call of `start` on a variable in this file, or usual names if it has none."""
    with suppress(OSError, SyntaxError, ValueError):
        for node in ast.walk(ast.parse(file.read_bytes())):
            match node:
                case ast.Call(ast.Attribute(ast.Name(strategy), "start"), args, keywords) if args or keywords:
                    codes = {keyword.arg: ast.unparse(keyword.value) for keyword in keywords}
                    place = f"before {strategy}.start(...) in {file.name}"
                    return _StartSource(place, strategy, codes.get("evaluate_fn", "evaluate_fn"))
    return _StartSource()
