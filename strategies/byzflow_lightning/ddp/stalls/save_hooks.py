"""The hooks `on_save_checkpoint` of a state that was remembered earlier.

Such a hook may export a model or communicate, so it runs only when a file is written. It then runs on a stand-in for
its module or callback, which has the attributes of that earlier time.
"""

from contextlib import ExitStack, suppress
from copy import copy, deepcopy
from functools import partial
from typing import Any

from torch import Tensor

from byzflow_lightning import internals
from byzflow_lightning.ddp.hooks import do_nothing, replace_method
from byzflow_lightning.ddp.loading.loader_states import is_stateful
from byzflow_lightning.ddp.stalls.state_copy import CONSTANT_TYPES, Shared

HOOK = "on_save_checkpoint"
Attributes = tuple[dict[str, Any], dict[str, Any]]  # the values, and the state dicts of objects that have one


class SaveHooks:
    """The hooks that a Trainer's callbacks and module define."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._owners = internals.list_hook_owners(trainer, HOOK)
        self._functions = [vars(owner).get(HOOK) for owner in self._owners]  # such as those of a LambdaCallback

    def dump_without_hooks(self) -> Any:
        with ExitStack() as stack:
            for owner in self._owners:
                stack.enter_context(replace_method(owner, HOOK, do_nothing))
            return internals.get_checkpoint_connector(self._trainer).dump_checkpoint(weights_only=False)

    def list_attributes(self) -> list[Attributes]:
        return [self._select_attributes(owner) for owner in self._owners]

    def _select_attributes(self, owner: Any) -> Attributes:
        values: dict[str, Any] = {}
        states = {}
        for name, value in vars(owner).items():
            if isinstance(value, (*CONSTANT_TYPES, Tensor)):
                values[name] = value
            elif type(value) in (list, dict, set):
                values[name] = Shared(copy(value))  # a list may have an entry for each batch
            elif value is not self._trainer.lightning_module and is_stateful(value):
                states[name] = value.state_dict()
        return values, states

    def run(self, checkpoint: dict[str, Any], attributes: list[Attributes]) -> None:
        module = self._trainer.lightning_module
        for owner, function, (values, states) in zip(self._owners, self._functions, attributes, strict=True):
            stand_in = object.__new__(type(owner))
            vars(stand_in).update(vars(owner))
            for name, value in values.items():
                vars(stand_in)[name] = value.value if isinstance(value, Shared) else value
            for name, state in states.items():
                with suppress(Exception):  # an object that cannot be copied must not cost the checkpoint
                    part = deepcopy(vars(owner)[name], {id(self._trainer): self._trainer})
                    part.load_state_dict(state)
                    vars(stand_in)[name] = part
            arguments = () if owner is module else (self._trainer, module)
            hook = function or partial(getattr(type(owner), HOOK), stand_in)
            hook(*arguments, checkpoint)
