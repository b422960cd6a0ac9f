"""Find out from its class whether a LightningModule needs a Trainer. Lightning itself is not imported."""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections.abc import Callable, Iterator
from functools import lru_cache
from logging import getLogger
from typing import Any

from torch import nn

from byzflow.common.torch_internals import TRAINER_ATTRIBUTE
from byzflow.errors import ModelError

log = getLogger("byzflow")

TRAINER_FREE_MEMBERS = frozenset(
    {"training_step", "configure_optimizers", "log", "log_dict", "hparams", "hparams_initial", "device", "dtype"}
)
"""Members of LightningModule that a `Learner` calls or provides, or that use no Trainer."""
OTHER_STAGES = ("validation", "val_dataloader", "test", "predict")
STEP_CHANGING_MEMBERS = frozenset(
    {
        *("on_before_batch_transfer", "on_after_batch_transfer", "backward"),
        *("optimizer_step", "configure_gradient_clipping", "automatic_optimization"),
    }
)
"""Members without which the steps are certainly not those that the module's author wrote."""
COUNTERS = ("global_step", "current_epoch")
"""They stay 0 without a Trainer. A module may only log them, so they are no reason for a refusal."""


def list_trainer_needs(module: nn.Module) -> list[str]:
    """Return the names of the hooks and members for which a module needs a Trainer.

    The list is empty only if the module overrides no hook of training, and uses no member that needs a Trainer. The
    source of `training_step` tells that, with all methods that it calls. Code that cannot be followed is listed by the
    name of its method.
    """
    base = _find_lightning_base(module)
    if base is None:
        return []
    needs = [] if getattr(module, "automatic_optimization", True) else ["automatic_optimization"]
    needs += _find_overridden_hooks(module, base)
    needs += [name for name, child in module.named_modules() if name and _find_lightning_base(child) is not None]
    members, pending, visited = _list_lightning_members(base), ["training_step", "configure_optimizers"], set()
    while pending:
        name = pending.pop()
        if name in visited:
            continue
        visited.add(name)
        member = inspect.getattr_static(module, name, None)
        member = member.fget if isinstance(member, property) else member
        is_static = isinstance(member, staticmethod)
        if name in members and name not in TRAINER_FREE_MEMBERS:
            needs.append(name)
        elif name in vars(module):
            if callable(member) and _can_reach_module(member, module):
                needs.append(name)
        elif _is_user_member(type(module), base, name) and hasattr(member, "__get__") and not is_static:
            attributes, complete = _find_self_attributes(member)
            pending += attributes
            needs += [] if complete else [name]
        elif name == "__call__":
            pending.append("forward")
    return list(dict.fromkeys(needs))


def check_trains_without_trainer(module: nn.Module) -> None:
    """Raise ModelError if the module's steps need a Trainer, and log a warning for other hooks that will not run."""
    base, name = _find_lightning_base(module), type(module).__name__
    trainer = vars(module).get(TRAINER_ATTRIBUTE)
    if base is None or (trainer is not None and trainer.state.status == "running"):
        return
    all_needs = list_trainer_needs(module)
    if needs := [need for need in all_needs if need in STEP_CHANGING_MEMBERS]:
        raise ModelError(
            f"{name} uses {', '.join(needs)}, which needs a Trainer, and this node has none: train it with "
            "GossipTraining or client_app of byzflow_lightning, or remove that use"
        )
    if hooks := tuple(_find_overridden_hooks(module, base)):
        _warn_once(f"does not call {', '.join(hooks)} of {name}; GossipTraining does")
    if counters := [need for need in all_needs if need in COUNTERS]:
        _warn_once(f"keeps {' and '.join(counters)} of {name} at 0; if the loss depends on that, use GossipTraining")


def warn_of_unused_optimizer(module: nn.Module, has_factory: bool) -> None:
    """Log a warning if the user has an optimizer, which a single local step does not call."""
    base = _find_lightning_base(module)
    if has_factory:
        source = "the argument optimizer"
    elif base is not None and _is_user_member(type(module), base, "configure_optimizers"):
        source = f"configure_optimizers of {type(module).__name__}"
    else:
        return
    _warn_once(f"with one local step it uses SGD, not {source}: set local_steps to 2 or more, or use GossipPeer")


@lru_cache(maxsize=64)  # once, not for each node
def _warn_once(effect: str) -> None:
    log.warning("this node has no Trainer, and %s", effect)


def _find_lightning_base(module: nn.Module) -> type | None:
    for cls in type(module).__mro__:
        if cls.__name__ == "LightningModule" and cls.__module__.startswith(("lightning.", "pytorch_lightning.")):
            return cls
    return None


@lru_cache(maxsize=2)
def _list_lightning_members(base: type) -> frozenset[str]:
    """Return the names that LightningModule adds to nn.Module, and those that reach any attribute."""
    added = frozenset({*dir(base), TRAINER_ATTRIBUTE} - set(dir(nn.Module)))
    return added | {"__dict__", "__getattr__", "__getattribute__"}


def _is_user_member(cls: type, base: type, name: str) -> bool:
    return any(name in vars(owner) for owner in cls.__mro__ if owner not in base.__mro__)


def _find_overridden_hooks(module: nn.Module, base: type) -> Iterator[str]:
    for name in sorted(_list_lightning_members(base) - TRAINER_FREE_MEMBERS - {"train_dataloader"}):
        is_hook = not name.startswith("_") and callable(inspect.getattr_static(base, name, None))
        is_overridden = name in vars(module) or _is_user_member(type(module), base, name)
        if is_hook and is_overridden and not any(stage in name for stage in OTHER_STAGES):
            yield name


def _can_reach_module(function: Callable[..., Any], module: nn.Module) -> bool:
    """Return whether a callable attribute may reach the module. Classes and torch's own functions cannot."""
    origin = str(getattr(function, "__module__", None) or "")
    return not (isinstance(function, type) or origin.startswith("torch.")) or getattr(function, "__self__", 0) is module


@lru_cache(maxsize=256)
def _find_self_attributes(method: Any) -> tuple[tuple[str, ...], bool]:
    """Return the attributes of `self` that a method uses, and whether it uses `self` in no other way."""
    try:
        definition = ast.parse(textwrap.dedent(inspect.getsource(method))).body[0]
    except (OSError, TypeError, SyntaxError):
        return (), False
    if not isinstance(definition, ast.FunctionDef) or not definition.args.args:
        return (), False
    self_name, attributes, uses = definition.args.args[0].arg, [], 0
    for node in ast.walk(definition):
        match node:
            case ast.Attribute(value=ast.Name(id=name), attr=attribute) if name == self_name:
                attributes.append(attribute)
            case ast.Call(func=ast.Name(id=name)) if name == self_name:
                attributes.append("__call__")
            case ast.Name(id=name) if name in (self_name, "super", "locals", "eval"):
                uses += 1
    return tuple(attributes), uses == len(attributes) and not hasattr(method, "__wrapped__")
