"""`ValidationLoss`: a `server_loss` from a model, its validation data and its criterion."""

import random
import re
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from inspect import isfunction, ismethod, unwrap
from itertools import pairwise
from logging import getLogger
from numbers import Integral
from threading import RLock
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor, nn

from byzflow.aggregation.arrays.state_dicts import read_arrays
from byzflow.aggregation.validation.batches import count_samples, is_sorted_by_class, map_tensors, shuffle_rows
from byzflow.aggregation.validation.data import SampleReader
from byzflow.aggregation.validation.step import ValidationStep
from byzflow.aggregation.validation.trial import Rows, Trial, list_norms
from byzflow.common.arrays.module_arrays import strip_wrappers
from byzflow.common.devices import CPU, choose_device
from byzflow.common.global_rngs import fork_global_rngs
from byzflow.common.torch_internals import CHECKPOINT_PREFIX, is_batch_or_instance_norm, unwrap_compiled_module
from byzflow.errors import ArgumentError, ModelError, SpecError, format_error, suggest_names
from byzflow.rows import view_as_tensor

HALF_DTYPES = (torch.bfloat16, torch.float16)
UNSENT_PARAMETER = (
    "the clients do not send the trainable %r, so ValidationLoss uses its own, and may favour a faulty client: send "
    "it, or remove server_loss. If it is frozen, call requires_grad_(False) on it"
)
PRETRAINED_STATISTICS = (
    "the clients do not send BatchNorm's statistics, so ValidationLoss uses the pretrained ones. If the clients "
    "update theirs, call reset_running_stats() on these layers of the model that you pass to it"
)
SORTED_STATISTICS = "ValidationLoss takes BatchNorm's statistics from batches that are sorted by class: shuffle them"
_model_locks: WeakKeyDictionary[nn.Module, RLock] = WeakKeyDictionary()  # an attribute could not be pickled


class ValidationLoss:
    """The mean loss of a model's weights on fixed samples, for the `server_loss` of `Robust` and `RobustServer`.

    It evaluates its own copy of the model, in evaluation mode and without gradients. A model that trains in half
    precision is copied as float32, because rounding would hide the effect of one client.

    Call it with an `ArrayRecord`, a state dict, or a list of arrays. A part of the model, such as a PEFT adapter,
    replaces only that part. An unknown name raises ModelError. The constructor evaluates the samples once. It raises
    ModelError or DataError for a certain mistake, and logs a warning for a likely one.

    Parameters
    ----------
    model : a network like the clients' own. It is never changed.
    data : a pair of tensors, a Dataset, or an iterable of samples or batches. It is read once, so shuffling and
        augmentation add no noise. A batch is `(*inputs, targets)`, or a mapping whose targets have the key "labels" or
        "label".
    criterion : the clients' training loss, as the mean over a batch: `criterion(outputs, targets)`. It gets float32
        outputs, or a float64 model's own. Omit it to use the loss of a Hugging Face model, or the `training_step` of a
        LightningModule.
    inputs : the key of a mapping's input, such as "image", or a list of keys in the order of `forward`'s arguments.
        It needs a criterion. Default: the only tensor beside the targets, or else the keys that `forward` names.
    max_samples : of more samples, it keeps a seeded random choice of so many, with each class at its share. It reads
        at most 200,000 of a stream or Dataset.
    device : where the copy runs, by default where the model is. It moves there at its first call, so a server without
        a GPU can name one of its `pool`.

    >>> import byzflow
    >>> import torch
    >>> net, data = torch.nn.Linear(4, 2), (torch.randn(200, 4), torch.randint(2, (200,)))
    >>> loss = byzflow.ValidationLoss(net, data, torch.nn.functional.cross_entropy)
    >>> round(loss({"weight": torch.zeros(2, 4), "bias": torch.zeros(2)}), 3)
    0.693
    """

    _input_keys: Sequence[str] = ()
    _is_time_first = False
    _may_shuffle = False
    _joins_outputs = False
    _logged_warnings: Set[str] = frozenset()
    _shuffled_batches: list[Any] | None = None
    _merged_names: Set[str] = frozenset()  # of the arrays that `eval()` changes
    _frozen_norms: Set[nn.Module] = frozenset()

    def __init__(
        self,
        model: nn.Module,
        data: Any,
        criterion: Callable[[Any, Any], Any] | None = None,
        *,
        inputs: str | Sequence[str] = (),
        max_samples: int = 256,
        device: str | torch.device | None = None,
    ) -> None:
        _check_arguments(model, criterion, inputs, max_samples)
        self._input_keys = (inputs,) if isinstance(inputs, str) else tuple(inputs)
        own_device = next(part.device for part in model.parameters() if part.is_floating_point())
        self._device = _parse_device(own_device if device is None else device)
        try:
            trial_device = choose_device(self._device)
        except SpecError:  # only the workers have it
            trial_device = None
        with fork_global_rngs(), torch.no_grad():  # a resumed run must get the same samples, also if a loader shuffles
            torch.default_generator.manual_seed(0)
            np.random.seed(0)
            random.seed(0)
            with fork_global_rngs():
                step = _copy_step(model, criterion, trial_device or CPU, self._input_keys)
                reader = SampleReader(Trial(step, model, has_device=trial_device is not None), int(max_samples))
                self._merged_names = _find_merged_arrays(step.model)
            self._batches = reader.read_batches(data)
            self._is_time_first = reader.rows == Rows.ORDERED
            self._may_shuffle = reader.may_shuffle
            self._joins_outputs = reader.joins_outputs
            del reader, step  # frees their copy before the next one
            step = _copy_step(model, criterion, own_device, self._input_keys)
            if any(map(nn.parameter.is_lazy, [*model.parameters(), *model.buffers()])):
                step.compute_mean(self._batches[:1])
            self._frozen_norms = set(_find_frozen_norms(step.model, model))
        self._model: nn.Module = step.model
        self._criterion = step.criterion
        self._dtype = step.dtype
        self._is_on_device = False
        self._originals: dict[str, Tensor] = {}  # of each array that a call has replaced

    def __repr__(self) -> str:
        size = sum(count_samples(batch, self._is_time_first) for batch in self._batches)
        return f"ValidationLoss({type(self._model).__name__}, {size} samples)"

    def __call__(self, weights: Any) -> float:
        """Return the mean loss of the samples with these weights."""
        step = ValidationStep(self._model, self._criterion, self._dtype, self._device, self._input_keys)
        with _model_locks.setdefault(self._model, RLock()), torch.no_grad(), ExitStack() as stack:
            if not self._is_on_device:
                step.move_to_device()
                self._batches = map_tensors(lambda tensor: tensor.to(self._device), self._batches)
                self._is_on_device = True
            loaded = self._load_weights(weights.state_dict() if isinstance(weights, nn.Module) else weights)
            for name, parameter in self._model.named_parameters():
                if parameter.requires_grad and id(parameter) not in loaded:
                    self._warn_once(UNSENT_PARAMETER, name)
            batches = self._batches
            for norm in self._find_local_norms(loaded):
                if not norm.running_mean.any():
                    stack.enter_context(_use_batch_statistics(norm))
                    batches = self._shuffle_batches()
                elif any(part.requires_grad for part in norm.parameters()):
                    self._warn_once(PRETRAINED_STATISTICS)
            for module in self._model.modules():
                if hasattr(module, "compute") and hasattr(module, "reset"):  # a metric of training_step would grow
                    stack.callback(module.reset)  # type: ignore[arg-type]
            if self._joins_outputs:
                return step.compute_joint_loss(batches)
            return step.compute_mean(batches, self._is_time_first)

    def _shuffle_batches(self) -> list[Any]:
        """Return the batches for batch statistics, which would remove the signal from sorted samples."""
        if self._shuffled_batches is None:
            may_shuffle = self._may_shuffle and len(self._batches) > 1
            self._shuffled_batches = shuffle_rows(self._batches) if may_shuffle else self._batches
            if len(self._batches) > 1 and is_sorted_by_class(self._shuffled_batches):
                self._warn_once(SORTED_STATISTICS)
        return self._shuffled_batches

    def _find_local_norms(self, loaded: set[int]) -> Iterator[Any]:
        """Yield the normalization layers whose statistics the clients may train, but keep."""
        follows_loaded = follows_missing = False
        module: Any
        for module in self._model.modules():
            parameters = list(module.parameters(recurse=False))
            follows_loaded |= any(id(part) in loaded for part in parameters)
            if not is_batch_or_instance_norm(module):
                follows_missing |= any(part.requires_grad for part in parameters)
            elif module.running_mean is not None and id(module.running_mean) not in loaded:
                is_in_unsent_backbone = follows_missing and not follows_loaded
                if not is_in_unsent_backbone and module not in self._frozen_norms:
                    yield module

    def _warn_once(self, text: str, *arguments: Any) -> None:
        if text not in self._logged_warnings:
            self._logged_warnings = {*self._logged_warnings, text}
            getLogger("byzflow").warning(text, *arguments)

    def _load_weights(self, weights: Any) -> set[int]:
        """Return the ids of the model's arrays that the weights have replaced."""
        if not isinstance(weights, Mapping | list | tuple) or not len(weights):
            raise ArgumentError(f"ValidationLoss needs a state dict or a list of arrays, got {weights!r:.60}")
        _enter_training_mode(self._model)
        own = _list_arrays(self._model)
        values = {}
        for name, array in _name_arrays(self._model, own, read_arrays(0, weights)).items():
            value = array if isinstance(array, Tensor) else view_as_tensor(array)
            if value.shape != own[name].shape and not value.numel() == own[name].numel() == 1:
                shapes = f"the shape {tuple(value.shape)}, and the model of ValidationLoss has {tuple(own[name].shape)}"
                raise ModelError(f"{name!r} has {shapes}: pass a model like the clients' own")
            values[name] = value.reshape(own[name].shape)
        first_names = {id(array): name for name, array in reversed(own.items())}  # a tied array has several
        replaced = {first_names[id(own[name])] for name in values}
        merged = own.keys() & self._merged_names  # to unmerge them would round, or keep a NaN
        for name in self._originals.keys() - replaced:
            own[name].copy_(self._originals.pop(name))
        for name in (replaced | merged) - self._originals.keys():
            self._originals[name] = own[name].to("cpu", copy=True)
        for name, value in values.items():
            own[name].copy_(value)
        self._model.eval()
        for name in merged & values.keys():
            sent = values[name].cpu().float()
            sent_change, own_change = sent - self._originals[name], own[name].cpu() - sent
            if 2 * torch.dist(own_change, sent_change) < sent_change.norm():  # its sender has merged it already
                own[name].copy_(values[name])
        return {id(own[name]) for name in values}


def _copy_step(model: nn.Module, criterion: Any, device: torch.device, input_keys: Sequence[str]) -> ValidationStep:
    try:
        copy = _copy_uncompiled(unwrap_compiled_module(model))
    except Exception as error:
        problem = f"ValidationLoss cannot copy the model ({format_error(error):.150})"
        raise ModelError(f"{problem}: pass a new one") from error
    copy.zero_grad()
    parameters = [parameter for parameter in copy.parameters() if parameter.is_floating_point()]
    trained = [parameter for parameter in parameters if parameter.requires_grad] or parameters
    if any(parameter.dtype in HALF_DTYPES for parameter in trained):
        copy.float()
    copy.eval()
    if hasattr(copy, "training_step"):  # it has no Trainer to log to
        vars(copy).update(log=_ignore_arguments, log_dict=_ignore_arguments)
    criterion = deepcopy(criterion) if isinstance(criterion, nn.Module) else criterion
    return ValidationStep(copy, criterion, parameters[0].dtype, device, input_keys)


def _copy_uncompiled(model: nn.Module) -> nn.Module:
    """A compiled method would stay bound to the user's model, and each new batch size would compile again."""
    copies: dict[int, Any] = {}
    for module in model.modules():
        for value in *vars(module).values(), *module.buffers(recurse=False):
            if isinstance(value, nn.UninitializedBuffer):
                copies[id(value)] = nn.UninitializedBuffer(device=value.device, dtype=value.dtype)  # type: ignore[call-arg]
            elif isinstance(value, Tensor) and not value.is_leaf:  # as weight_norm and pruning leave it
                copies[id(value)] = value.detach().clone()
    copy = deepcopy(model, copies)
    for module in list(copy.modules()):
        for name, child in list(module.named_children()):
            if unwrap_compiled_module(child) is not child:
                setattr(module, name, unwrap_compiled_module(child))
        for name, value in list(vars(module).items()):
            if isfunction(value) and hasattr(value, "get_compiler_config"):
                vars(module)[name] = deepcopy(unwrap(value, stop=ismethod), copies)
    return copy


def _enter_training_mode(model: nn.Module) -> None:
    """A layer may prepare its weights in `eval()`, as loralib's do, so they must be loaded before that."""
    with suppress(Exception):  # a model for inference may refuse it
        model.train()


def _find_merged_arrays(model: nn.Module) -> set[str]:
    arrays = [item for item in _list_arrays(model).items() if not nn.parameter.is_lazy(item[1])]
    sums = {name: array.float().sum() for name, array in arrays if array.is_floating_point()}
    _enter_training_mode(model)
    merged = {name for name, array in arrays if name in sums and array.float().sum() != sums[name]}
    model.eval()
    return merged


def _find_frozen_norms(copy: nn.Module, model: nn.Module) -> Iterator[nn.Module]:
    """Yield the copy's norms that the clients keep in evaluation mode."""
    _enter_training_mode(copy)
    has_training_parent = {child for parent in model.modules() if parent.training for child in parent.children()}
    layers = [module for module in model.modules() if list(module.parameters(recurse=False))]
    in_backbone = {layer for before, layer in pairwise(layers) if not next(before.parameters()).requires_grad}
    for copied, norm in zip(list_norms(copy), list_norms(model), strict=False):
        # A backbone or a trained layer may have had `reset_running_stats()`, so frozen weights show no mode there.
        is_new = norm.affine and norm not in in_backbone and (copied.bias is None or not copied.bias.any())
        is_set_apart = norm in has_training_parent or (is_new and not norm.weight.requires_grad)
        if (is_set_apart and not norm.training) or (copy.training and not copied.training):
            yield copied


@contextmanager
def _use_batch_statistics(norm: Any) -> Iterator[None]:
    stored = norm.running_mean, norm.running_var, norm.track_running_stats

    def choose_statistics(_: Any, inputs: tuple[Tensor, ...]) -> None:
        has_variance = inputs[0].numel() > norm.num_features
        norm.running_mean, norm.running_var, norm.track_running_stats = (None, None, False) if has_variance else stored

    try:
        with norm.register_forward_pre_hook(choose_statistics):
            yield
    finally:
        norm.running_mean, norm.running_var, norm.track_running_stats = stored


def _check_arguments(model: Any, criterion: Any, inputs: Any, max_samples: Any) -> None:
    if not isinstance(model, nn.Module) or not any(part.is_floating_point() for part in model.parameters()):
        raise ArgumentError(f"ValidationLoss needs a torch.nn.Module with weights, such as Net(), got {model!r:.60}")
    if isinstance(criterion, type) or not (criterion is None or callable(criterion)):
        raise ArgumentError(f"criterion must be a function, such as cross_entropy, got {criterion!r:.60}")
    if getattr(criterion, "reduction", "mean") == "sum":
        raise SpecError('ValidationLoss needs the mean loss of a batch, got reduction="sum": use "mean"')
    if criterion is None and not getattr(model, "automatic_optimization", True):
        raise SpecError("a training_step with manual optimization changes the model: pass a criterion")
    if not isinstance(inputs, Sequence):
        raise ArgumentError(f'inputs must be a key such as "image", or a list of keys, got {inputs!r:.60}')
    if inputs and criterion is None:
        raise SpecError(f"inputs={inputs!r:.60} needs a criterion, since a model's own loss reads the batch: pass one")
    if not isinstance(max_samples, Integral) or isinstance(max_samples, bool) or max_samples < 1:
        raise SpecError(f"max_samples must be an integer >= 1, got {max_samples!r:.60}")


def _parse_device(device: Any) -> torch.device:
    try:
        return torch.device(device)
    except RuntimeError, TypeError:
        raise SpecError(f'device must be one of torch, such as "cpu" or "cuda", got {device!r:.60}') from None


def _ignore_arguments(*args: Any, **kwargs: Any) -> None:
    pass


def _list_arrays(model: nn.Module) -> dict[str, Tensor]:
    """Return the parameters and buffers of a state dict, in its order. A copy in that dict could not be loaded."""
    arrays = dict([*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)])
    arrays = {name.replace(CHECKPOINT_PREFIX, ""): array for name, array in arrays.items()}
    return {name: arrays[name] for name in model.state_dict() if name in arrays}


def _name_arrays(model: nn.Module, own: Mapping[str, Tensor], arrays: Mapping[Any, Any]) -> dict[str, Any]:
    """Return the arrays by the model's names. They may have positions, a wrapper's prefix, or PEFT's names."""
    if arrays.keys() <= own.keys():
        return dict(arrays)
    if all(str(key).isdecimal() for key in arrays):
        return dict(zip(_find_order(model, own, list(arrays.values())), arrays.values(), strict=True))
    names = _list_adapter_names(model, own) | {name: name for name in own}
    stripped: dict[str, set[str]] = {}
    for alias, name in names.items():
        stripped.setdefault(strip_wrappers(alias), set()).add(name)
    for key in arrays.keys() - names.keys():
        matches = stripped.get(strip_wrappers(key), set())
        if len(matches) != 1:
            raise ModelError(f"the model of ValidationLoss has no array {key!r:.100}; {suggest_names(str(key), own)}")
        (names[key],) = matches
    return {names[key]: array for key, array in arrays.items()}


def _list_adapter_names(model: nn.Module, own: Mapping[str, Tensor]) -> dict[str, str]:
    """Return the model's name for each of `get_peft_model_state_dict`, which omits that of the active adapter."""
    adapters = (module.active_adapter for module in model.modules() if hasattr(module, "peft_config"))
    adapter = next((name for name in adapters if isinstance(name, str)), "default")
    pattern = re.compile(rf"(\.modules_to_save)?\.{re.escape(adapter)}(?=\.|$)")
    return {pattern.sub("", name).replace("magnitude_vector.weight", "magnitude_vector"): name for name in own}


def _find_order(model: nn.Module, own: Mapping[str, Tensor], arrays: list[Any]) -> list[str]:
    """Return the names of a list: those of the state dict, of the parameters, or of the trained parameters."""
    parameters = dict(model.named_parameters())
    trained = [name for name, parameter in parameters.items() if parameter.requires_grad]
    for names in list(own), list(parameters), trained:
        if [own[name].squeeze().shape for name in names] == [array.squeeze().shape for array in arrays]:
            return names
    raise ModelError(
        f"the shapes of these {len(arrays)} arrays fit neither the state dict of ValidationLoss's model, which has "
        f"{len(own)}, nor its {len(parameters)} parameters, nor the {len(trained)} trained ones: pass the right model"
    )
