"""Which hooks of a LightningModule need a Trainer, by the methods that it overrides. Lightning is not imported."""

import inspect
from collections.abc import Iterator
from functools import lru_cache
from logging import getLogger

from torch import nn

from byzflow.common.torch_internals import TRAINER_ATTRIBUTE
from byzflow.errors import ModelError

log = getLogger("byzflow")

TRAINER_FREE_HOOKS = frozenset({"training_step", "configure_optimizers", "train_dataloader", "log", "log_dict"})
"""Methods of LightningModule that a `Learner` calls or replaces."""
OTHER_STAGES = ("validation", "val_dataloader", "test", "predict")
STEP_CHANGING_HOOKS = frozenset(
    {"on_before_batch_transfer", "on_after_batch_transfer", "backward", "optimizer_step", "configure_gradient_clipping"}
)
"""Without these, the steps are certainly not those that the module's author wrote."""


def check_trains_without_trainer(module: nn.Module) -> None:
    """Raise ModelError if the module's steps need a Trainer, and log a warning of all else that it goes without."""
    base, name = _find_lightning_base(module), type(module).__name__
    trainer = vars(module).get(TRAINER_ATTRIBUTE)
    if base is None or (trainer is not None and trainer.state.status == "running"):
        return
    hooks = list(_find_overridden_hooks(module, base))
    needs = [hook for hook in hooks if hook in STEP_CHANGING_HOOKS]
    if not module.automatic_optimization:
        needs.append("automatic_optimization")
    if needs:
        raise ModelError(
            f"{name} uses {', '.join(needs)}, which needs a Trainer, and this node has none: train it with "
            "GossipTraining or client_app of byzflow_lightning, or remove that use"
        )
    if hooks:
        _warn_once(f"does not call {', '.join(hooks)} of {name}; GossipTraining does")
    _warn_once(f"keeps current_epoch and global_step of {name} at 0; if the loss depends on that, use GossipTraining")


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


def _is_user_member(cls: type, base: type, name: str) -> bool:
    return any(name in vars(owner) for owner in cls.__mro__ if owner not in base.__mro__)


def _find_overridden_hooks(module: nn.Module, base: type) -> Iterator[str]:
    for name in sorted(set(dir(base)) - set(dir(nn.Module)) - TRAINER_FREE_HOOKS):
        is_hook = not name.startswith("_") and callable(inspect.getattr_static(base, name, None))
        is_overridden = name in vars(module) or _is_user_member(type(module), base, name)
        if is_hook and is_overridden and not any(stage in name for stage in OTHER_STAGES):
            yield name
