"""Checks of a Trainer's strategy and optimizers before training starts."""

from logging import getLogger
from typing import Any

from byzflow import Operator
from byzflow.common.removed_arguments import refuse_argument
from byzflow.errors import SpecError
from byzflow_lightning import internals
from byzflow_lightning.reducer.exchange.gradient_buffer import list_trainable_parameters

log = getLogger("byzflow_lightning")
SUPPORTED_STRATEGIES = {"DDPStrategy", "FSDPStrategy", "ModelParallelStrategy"}
SELF_REDUCING_STRATEGIES = {"DeepSpeedStrategy": "DeepSpeed", "XLAStrategy": "XLA", "XLAFSDPStrategy": "XLA"}

refuse_metrics_option = refuse_argument("metrics", "remove it, and monitor 'robust/NAME' for a trimmed estimate")


def is_single_device(strategy: Any) -> bool:
    return any(base.__name__ == "SingleDeviceStrategy" for base in type(strategy).__mro__)


def lacks_other_ranks(strategy: Any, aggregator: Operator) -> bool:
    """Return whether a strategy such as "ddp" has one rank, and the aggregator needs more."""
    return getattr(strategy, "world_size", None) == 1 and aggregator.min_senders > 1


def check_single_device_fit(strategy: Any, is_allowed: bool) -> None:
    if not is_allowed:
        raise SpecError(
            f"RobustDDP does not work with {type(strategy).__name__}: use Trainer(strategy='ddp', devices=...), "
            "VirtualWorkers to simulate workers, or allow_single_device=True to train without protection"
        )
    log.warning("RobustDDP protects nothing on one device: this training runs as without it")


def check_strategy(strategy: Any) -> None:
    class_names = [base.__name__ for base in type(strategy).__mro__]
    for name in class_names:
        if library := SELF_REDUCING_STRATEGIES.get(name):
            reason = f"{library} reduces gradients itself"
            raise SpecError(f"RobustDDP does not work with {class_names[0]}: {reason}; use Trainer(strategy='ddp')")
    if not SUPPORTED_STRATEGIES.intersection(class_names):
        hint = "use Trainer(strategy='ddp', devices=...), or VirtualWorkers to simulate workers in one process"
        raise SpecError(f"RobustDDP does not work with {class_names[0]}: {hint}")
    if internals.has_communication_hook(strategy):
        raise SpecError("RobustDDP replaces DDP's communication hook: remove ddp_comm_hook")


def can_overlap(trainer: Any) -> bool:
    """Return whether gradients may be aggregated during the backward pass."""
    optimized_ids = {id(p) for optimizer in trainer.optimizers for p in list_trainable_parameters(optimizer)}
    return (
        trainer.lightning_module.automatic_optimization
        and len(trainer.optimizers) == 1
        and optimized_ids == {id(p) for p in trainer.lightning_module.parameters() if p.requires_grad}
        and getattr(trainer.precision_plugin, "scaler", None) is None
    )
