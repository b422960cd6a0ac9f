"""The frozen arrays that do not travel. Random ones are refused, since each message would train on other features."""

import gc
from collections.abc import Callable, Collection, Mapping, MutableMapping
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, cast

import torch
from flwr.app import ConfigRecord, Context, Message
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from byzflow.checkpoints.frozen_arrays import compute_checksums, list_unsent_arrays, select_large_parameters
from byzflow.common.arrays.module_arrays import get_saved_buffers
from byzflow.common.arrays.partial_state import FROZEN_KEY, MAX_NAMES
from byzflow.common.text.name_lists import join_names
from byzflow.common.torch_internals import DispatchMode, skip_compiled_code
from byzflow.errors import ModelError
from byzflow_lightning.batches import iter_leaves
from byzflow_lightning.ddp.hooks import Method, set_attribute
from byzflow_lightning.packages import Callback

Fit = Callable[[int | None, list[Callback]], tuple[nn.Module, Message]]
"""Builds a module under this seed, and trains it with these further callbacks. Returns it, and the reply."""
Names = MutableMapping[object, set[str]]
"""The names of some arrays, for each result of `_get_memory`."""
WEIGHTED_LOSSES = (
    nn.CrossEntropyLoss,
    nn.NLLLoss,
    nn.BCELoss,
    nn.BCEWithLogitsLoss,
    nn.MultiMarginLoss,
    nn.MultiLabelSoftMarginLoss,
)
"""Their class weights change no feature, so they may follow a random split."""


def fit_and_check(fit: Fit, seed: int | None, received: Collection[str], context: Context) -> Message:
    """Return the reply of a training, with the checksums of the large frozen parameters that are always the same.

    Until a node has passed the check, a module with unsent frozen arrays is first only built, with its hooks.
    """
    if FROZEN_KEY in context.state:
        module, reply = fit(seed, [])
    else:
        trial = _TrialBuild(received)
        with suppress(_Built):
            return fit(seed, [trial])[1]
        gc.collect()  # the module and its Trainer refer to each other, and two modules may not fit into the memory
        if seed is not None:  # it would give equal random arrays
            with suppress(_Built):
                fit(None, [trial])
        with ExitStack() as modes:
            module, reply = fit(seed, [_RefuseRandomArrays(received, trial.checksums, modes)])
        context.state[FROZEN_KEY] = ConfigRecord({**trial.checksums})
    checksums = compute_checksums(select_large_parameters(_list_frozen_arrays(module, received)))
    if constant := [text for name, text in checksums.items() if context.state[FROZEN_KEY].get(name) == text]:
        reply.content[FROZEN_KEY] = ConfigRecord({FROZEN_KEY: " ".join(constant)})
    return reply


def _list_frozen_arrays(module: nn.Module, received: Collection[str]) -> dict[str, Tensor]:
    arrays = list_unsent_arrays(dict(module.named_parameters()) | get_saved_buffers(module), received)
    return {name: array for name, array in arrays.items() if not array.requires_grad}


class _Built(Exception):
    """Ends the fit of a `_TrialBuild`."""


class _TrialBuild(Callback):
    """Ends a fit after `setup` and `configure_model` if it has unsent frozen arrays, and keeps their checksums."""

    def __init__(self, received: Collection[str]) -> None:
        self._received = received
        self.checksums: dict[str, str] = {}

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        self.checksums = compute_checksums(_list_frozen_arrays(pl_module, self._received))
        if self.checksums:
            for logger in trainer.loggers:
                logger.finalize("success")
            trainer.loggers = []  # neither these nor the callbacks must see a failure
            trainer.callbacks = []
            raise _Built


class _RefuseRandomArrays(Callback):
    """Raises ModelError for an array that differs from the trial's, unless the training replaces it, as a teacher's.

    Unused parameters are ordinary, such as a backbone's pooler, or the original of a head that an adapter has replaced.
    So a parameter counts only if the first loss depends on it, or a result that a hook has kept, as cached features.
    `modes` holds what watches the module, and is closed if the fit fails.
    """

    _modes: ExitStack
    _watch: _ReadWatch

    def __init__(self, received: Collection[str], trial: Mapping[str, str], modes: ExitStack) -> None:
        self._received = received
        self._trial = trial
        self._random: dict[str, str] = {}  # checksums
        set_attribute(self, "_modes", modes)
        set_attribute(self, "_watch", _ReadWatch())
        self._has_seen_loss = False

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        self.on_fit_start(trainer, pl_module)  # the module's own `setup` may compute features already
        loop = trainer.fit_loop.epoch_loop
        loop.run = partial(self._run_epoch, loop.run)
        loop.advance = partial(self._run_batch, trainer, loop.advance)

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        self._modes.close()
        checksums = compute_checksums(_list_frozen_arrays(pl_module, self._received))
        self._random = dict(checksums.items() - self._trial.items())
        self._start_watch(trainer)

    def _start_watch(self, trainer: Any) -> dict[str, Tensor]:
        """Follow the random parameters until `modes` is closed, and return them; nothing after the first loss."""
        is_first = not (self._has_seen_loss or trainer.global_step)
        parameters = self._list_random(trainer.lightning_module, are_parameters=True) if is_first else {}
        if parameters:
            self._watch.follow(parameters)
            for mode in skip_compiled_code(), self._watch, _ExportWatch(self._watch):
                self._modes.enter_context(mode)
        return parameters

    def _run_epoch(self, run: Method, *args: Any) -> None:
        self._modes.close()  # before other code starts to watch a batch
        self._watch.needed |= self._watch.list_used_by_kept_results()
        self._watch.used.clear()
        run(*args)

    def _run_batch(self, trainer: Any, run_batch: Method, *args: Any) -> None:
        with self._modes:
            parameters = self._start_watch(trainer)
            run_batch(*args)
        # If the module has bypassed `manual_backward`, any result may be in its loss.
        used = self._watch.needed if self._has_seen_loss else self._watch.needed | self._watch.used
        self._refuse_unchanged({name: parameters[name] for name in used & parameters.keys()})

    def on_before_backward(self, trainer: Any, pl_module: Any, loss: Tensor) -> None:
        self._has_seen_loss = True
        self._watch.needed |= self._watch.list_used_by(loss)

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        buffers = self._list_random(pl_module, are_parameters=False)
        for prefix, layer in pl_module.named_modules(remove_duplicate=False):
            if isinstance(layer, WEIGHTED_LOSSES):
                buffers.pop(f"{prefix}.weight", None)
                buffers.pop(f"{prefix}.pos_weight", None)
        self._refuse_unchanged(buffers)

    def _list_random(self, module: nn.Module, are_parameters: bool) -> dict[str, Tensor]:
        frozen = _list_frozen_arrays(module, self._received)
        random = {name: array for name, array in frozen.items() if name in self._random}
        return {name: array for name, array in random.items() if isinstance(array, nn.Parameter) == are_parameters}

    def _refuse_unchanged(self, arrays: Mapping[str, Tensor]) -> None:
        if names := sorted(name for name, _ in compute_checksums(arrays).items() & self._random.items()):
            raise ModelError(
                f"the module draws the frozen {join_names(names, MAX_NAMES)} anew for each message: send them with "
                "the model, or build them from one file or seed at the server and at each site. If they follow from a "
                "random split, give it generator=torch.Generator().manual_seed(0)"
            )


class _ReadWatch(DispatchMode):  # type: ignore[no-untyped-call]
    """Follows some arrays through all operations, also without autograd.

    An array is used once an operation combines it with other data. A penalty only reduces it to one number.
    """

    supports_higher_order_operators = True  # such as `torch.cond`, which then counts as one operation

    def __init__(self) -> None:
        super().__init__()
        self.used: set[str] = set()
        self.needed: set[str] = set()  # by a loss, or by code that cannot be followed
        self._sources = cast(Names, WeakIdKeyDictionary())  # the arrays from which a result is computed
        self._uses = cast(Names, WeakIdKeyDictionary())  # those of them that were used on the way

    def follow(self, arrays: Mapping[str, Tensor]) -> None:
        for name, array in arrays.items():
            self._sources.setdefault(_get_memory(array), set()).add(name)

    def list_used_by(self, result: Tensor) -> set[str]:
        return set(self._uses.get(_get_memory(result), ()))

    def list_used_by_kept_results(self) -> set[str]:
        return set[str]().union(*self._uses.values())

    def list_sources(self, result: Tensor) -> set[str]:
        return set(self._sources.get(_get_memory(result), ()))

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **kwargs or {})
        inputs = [value for value in iter_leaves([args, kwargs]) if isinstance(value, Tensor)]
        origins = list(map(self.list_sources, inputs))
        if sources := set[str]().union(*origins):
            uses = set[str]().union(*map(self.list_used_by, inputs))
            only_joins = bool(args) and isinstance(args[0], list) and len(args[0]) == len(inputs)  # as `cat` does
            for tensor, own_sources in zip(inputs, origins, strict=True):
                if tensor.numel() > 1 and not only_joins:
                    uses |= sources - own_sources
            self.used |= uses
            for memory in map(_get_memory, filter(torch.is_tensor, iter_leaves(result))):
                self._sources.setdefault(memory, set()).update(sources)
                self._uses.setdefault(memory, set()).update(uses)
        return result


class _ExportWatch(TorchFunctionMode):
    """Counts an array as needed once numbers that follow from it leave torch."""

    def __init__(self, watch: _ReadWatch) -> None:
        super().__init__()
        self._watch = watch

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (Tensor.numpy, Tensor.tolist, Tensor.__array__) and args[0].numel() > 1:
            self._watch.needed |= self._watch.list_sources(args[0])
        return func(*args, **kwargs or {})


def _get_memory(tensor: Tensor) -> object:
    """Return the object that a tensor shares with its views. A sparse one has none."""
    return tensor.untyped_storage() if tensor.layout == torch.strided else tensor
