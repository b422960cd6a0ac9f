"""Notice of new modules in a model, and of a module's first buffer, without a call of Python for each layer."""

from itertools import chain
from operator import methodcaller

import torch
from torch import nn

from byzflow.common.torch_internals import iter_buffer_tables, iter_child_tables


class ModuleTree:
    """The modules of a model at one time."""

    def __init__(self, model: nn.Module) -> None:
        self._kept = list(model.modules())  # so that no new module gets the id of one of them
        self._modules = [module for module in self._kept if not isinstance(module, torch.jit.ScriptModule)]
        self._form = self._read_form()

    def has_changed(self) -> bool:
        return self._read_form() != self._form

    def _read_form(self) -> tuple[list[int], list[int]]:
        children = chain.from_iterable(map(methodcaller("values"), iter_child_tables(self._modules)))
        return list(map(id, children)), list(map(len, iter_buffer_tables(self._modules)))
