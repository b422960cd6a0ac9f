"""Lightning's own callbacks that change the weights, or that keep other ones."""

from copy import deepcopy
from logging import getLogger
from typing import Any

from torch import nn

from byzflow.peers.module_state import ModuleState
from byzflow.peers.module_warnings import format_names
from byzflow_lightning.ddp.hooks import Patches

log = getLogger("byzflow")


def find_callbacks(trainer: Any, *classes: str) -> list[Any]:
    """Return the callbacks of these classes, from either package of Lightning."""
    return [
        callback
        for callback in trainer.callbacks
        if any(kind.__name__ in classes and "lightning" in kind.__module__ for kind in type(callback).__mro__)
    ]


def warn_of_changing_arrays(trainer: Any, module: ModuleState) -> None:
    """Peers agree on their arrays when they join. It is no error, because training may stop before the change."""
    frozen = module.find_frozen()
    for callback in find_callbacks(trainer, "BaseFinetuning"):
        epoch = getattr(callback, "unfreeze_backbone_at_epoch", None)
        is_too_late = epoch is not None and 0 <= trainer.max_epochs <= epoch
        if frozen and not is_too_late:
            log.warning(
                f"{type(callback).__name__} ends the gossip with an error once it unfreezes {format_names(frozen)}: "
                "remove it, and call fit twice, with a new Trainer after unfreezing"
            )
    if find_callbacks(trainer, "ModelPruning"):
        log.warning("ModelPruning ends the gossip with an error once it adds masks: prune before or after fit instead")


class DeferredAverage:
    """Takes the place of `update_parameters` in an AveragedModel, so that the average follows the mixed models."""

    def __init__(self, average: Any, module: nn.Module, patches: Patches) -> None:
        self.average = average
        self._module = module
        self.pending_updates = 0
        if average.n_averaged == 0:  # it is a copy from before the first common model
            self.copy_module()
        average.update_parameters = self._count_update
        patches.callback(delattr, average, "update_parameters")

    def copy_module(self) -> None:
        self.average.module.load_state_dict(self._module.state_dict(), strict=False)  # it may omit frozen arrays

    def apply_updates(self) -> None:
        for _ in range(self.pending_updates):
            type(self.average).update_parameters(self.average, self._module)
        self.pending_updates = 0

    def preview_state(self) -> dict[str, Any]:
        """Return the state dict that the average would have after its pending updates."""
        state, updates = deepcopy(self.average.state_dict()), self.pending_updates
        self.apply_updates()
        preview: dict[str, Any] = deepcopy(self.average.module.state_dict())
        self.average.load_state_dict(state, strict=False)
        self.pending_updates = updates
        return preview

    def complete_result(self, trained: dict[str, Any]) -> None:
        """If the module has become the average, add the pending updates to it, with the last trained state."""
        pairs = zip(self._module.parameters(), self.average.module.parameters(), strict=False)
        if all(own.equal(averaged.to(own)) for own, averaged in pairs):
            self._module.load_state_dict(trained, strict=False)
            self.apply_updates()
            self._module.load_state_dict(self.average.module.state_dict(), strict=False)

    def _count_update(self, module: nn.Module) -> None:
        self.pending_updates += 1
