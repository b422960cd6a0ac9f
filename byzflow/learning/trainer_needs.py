"""The needs of a LightningModule for a Trainer, read from its class. Lightning itself is not imported."""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections.abc import Callable, Iterator
from functools import lru_cache
from logging import getLogger
from typing import Any

from torch import nn

from byzflow.errors import ModelError

log = getLogger("byzflow")

WORK_WITHOUT_TRAINER = frozenset(
    {"training_step", "configure_optimizers", "log", "log_dict", "hparams", "hparams_initial", "device", "dtype"}
)
"""Members of LightningModule that a `Learner` calls or provides, or that use no Trainer."""
OTHER_STAGES = ("validation", "val_dataloader", "test", "predict")
CHANGE_THE_STEP = frozenset(
    {
        *("on_before_batch_transfer", "on_after_batch_transfer", "backward"),
        *("optimizer_step", "configure_gradient_clipping", "automatic_optimization"),
    }
)
"""Members without which the steps are certainly not those that the module's author wrote."""
COUNTERS = ("global_step", "current_epoch")
"""They stay 0 without a Trainer. A module may only log them, so they are no reason for a refusal."""


def trainer_needs(module: nn.Module) -> list[str]:
    """Return the names of the hooks and members for which a module needs a Trainer.

    The list is empty only if the module overrides no hook of training, and uses no member that needs a Trainer. The
    source of `training_step` tells that, with all methods that it calls. Code that cannot be followed is listed by the
    name of its method.
    """
    base = _lightning_base(module)
    if base is None:
        return []
    needs = [] if getattr(module, "automatic_optimization", True) else ["automatic_optimization"]
    needs += _overridden_hooks(module, base)
    needs += [name for name, child in module.named_modules() if name and _lightning_base(child) is not None]
    members, pending, visited = _members(base), ["training_step", "configure_optimizers"], set()
    while pending:
        name = pending.pop()
        if name in visited:
            continue
        visited.add(name)
        member = inspect.getattr_static(module, name, None)
        member = member.fget if isinstance(member, property) else member
        if name in members and name not in WORK_WITHOUT_TRAINER:
            needs.append(name)
        elif name in vars(module):
            if callable(member) and _may_hold(member, module):
                needs.append(name)
        elif _is_own(type(module), base, name) and hasattr(member, "__get__") and not isinstance(member, staticmethod):
            attributes, complete = _attributes_of_self(member)
            pending += attributes
            needs += [] if complete else [name]
        elif name == "__call__":
            pending.append("forward")
    return list(dict.fromkeys(needs))


def check_trains_without_trainer(module: nn.Module) -> None:
    """Raise ModelError if the module's steps need a Trainer, and log a warning for other hooks that will not run."""
    base, name = _lightning_base(module), type(module).__name__
    trainer = vars(module).get("_trainer")
    if base is None or (trainer is not None and trainer.state.status == "running"):
        return
    all_needs = trainer_needs(module)
    if needs := [need for need in all_needs if need in CHANGE_THE_STEP]:
        raise ModelError(
            f"{name} uses {', '.join(needs)}, which needs a Trainer, and this node has none: train it with "
            "GossipTraining or client_app of byzflow_lightning, or remove that use"
        )
    if hooks := tuple(_overridden_hooks(module, base)):
        _warn_once(f"does not call {', '.join(hooks)} of {name}; GossipTraining does")
    if counters := [need for need in all_needs if need in COUNTERS]:
        _warn_once(f"keeps {' and '.join(counters)} of {name} at 0; if the loss depends on that, use GossipTraining")


@lru_cache(maxsize=64)  # once, not for each node
def _warn_once(effect: str) -> None:
    log.warning("this node has no Trainer, and %s", effect)


def _lightning_base(module: nn.Module) -> type | None:
    for kind in type(module).__mro__:
        if kind.__name__ == "LightningModule" and kind.__module__.startswith(("lightning.", "pytorch_lightning.")):
            return kind
    return None


@lru_cache(maxsize=2)
def _members(base: type) -> frozenset[str]:
    """Return the names that LightningModule adds to nn.Module, and those that reach any attribute."""
    return frozenset({*dir(base), "_trainer"} - set(dir(nn.Module))) | {"__dict__", "__getattr__", "__getattribute__"}


def _is_own(kind: type, base: type, name: str) -> bool:
    """Return whether a class of the user defines this member."""
    return any(name in vars(owner) for owner in kind.__mro__ if owner not in base.__mro__)


def _overridden_hooks(module: nn.Module, base: type) -> Iterator[str]:
    for name in sorted(_members(base) - WORK_WITHOUT_TRAINER - {"train_dataloader"}):
        is_hook = not name.startswith("_") and callable(inspect.getattr_static(base, name, None))
        is_overridden = name in vars(module) or _is_own(type(module), base, name)
        if is_hook and is_overridden and not any(stage in name for stage in OTHER_STAGES):
            yield name


def _may_hold(function: Callable[..., Any], module: nn.Module) -> bool:
    """Return whether a callable attribute may reach the module. Classes and torch's own functions cannot."""
    home = str(getattr(function, "__module__", None) or "")
    return not (isinstance(function, type) or home.startswith("torch.")) or getattr(function, "__self__", 0) is module


@lru_cache(maxsize=256)
def _attributes_of_self(method: Any) -> tuple[tuple[str, ...], bool]:
    """Return the attributes of `self` that a method uses, and whether it uses `self` in no other way."""
    try:
        definition = ast.parse(textwrap.dedent(inspect.getsource(method))).body[0]
    except (OSError, TypeError, SyntaxError):
        return (), False
    if not isinstance(definition, ast.FunctionDef) or not definition.args.args:
        return (), False
    own, attributes, uses = definition.args.args[0].arg, [], 0
    for node in ast.walk(definition):
        match node:
            case ast.Attribute(value=ast.Name(id=name), attr=attribute) if name == own:
                attributes.append(attribute)
            case ast.Call(func=ast.Name(id=name)) if name == own:
                attributes.append("__call__")
            case ast.Name(id=name) if name in (own, "super", "locals", "eval"):
                uses += 1
    return tuple(attributes), uses == len(attributes) and not hasattr(method, "__wrapped__")
