"""Completion of a backward pass that fails on one rank, for example for lack of memory.

DistributedDataParallel expects a gradient for each parameter, and the other ranks wait for them.
"""

from contextlib import suppress
from functools import partial
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from traceback import walk_tb
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import get_gradient_edge
from torch.nn.parallel import DistributedDataParallel

from byzflow.common.torch_internals import free_saved_tensors, list_graph_leaves, list_graph_nodes


class BackwardTracker:
    """Tracks which parameters of a model have their gradient in the current backward pass."""

    def __init__(self, model: DistributedDataParallel) -> None:
        """Watch the parameters until `release`. This costs about two microseconds for each one."""
        self._model = model
        self._ready_ids: set[int] = set()
        # DDP's own hook is on the same node, so a parameter counts as ready only if the program's hooks have passed.
        with torch.enable_grad():
            self._nodes = {id(p): get_gradient_edge(p).node for p in model.parameters() if p.requires_grad}
        self._hooks = [node.register_hook(partial(self._note_gradient, key)) for key, node in self._nodes.items()]

    def _note_gradient(self, parameter_id: int, *_: Any) -> None:
        self._ready_ids.add(parameter_id)

    def begin_backward(self) -> None:
        self._ready_ids.clear()

    def fill_missing_gradients(self, loss: Tensor) -> None:
        """Give a gradient of zero to each parameter that the failed backward pass of `loss` has left without one.

        The activations that the pass has not reached are freed first, because the memory may be full.
        """
        for node in list_graph_nodes(loss):
            free_saved_tensors(node)
        expected = [p for p in self._model.parameters() if p.requires_grad]
        if self._model.find_unused_parameters:  # DDP itself completes those that the loss does not depend on
            used = {id(leaf) for leaf in list_graph_leaves(loss)}
            expected = [p for p in expected if id(p) in used]
        for p in expected:
            if id(p) not in self._ready_ids:
                torch.autograd.backward(p, p.new_zeros(()).expand_as(p))

    def release(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self._nodes.clear()


def clear_error_frames(error: BaseException) -> None:
    """Free the activations that the frames of an error and of its causes hold.

    The frame of a generator stays: to clear it would close the generator, which may be a data loader.
    """
    for raised in filter(None, (error, error.__cause__, error.__context__)):
        for frame, _ in walk_tb(raised.__traceback__):
            if not frame.f_code.co_flags & (CO_GENERATOR | CO_COROUTINE | CO_ASYNC_GENERATOR):
                with suppress(RuntimeError):  # it still runs
                    frame.clear()
