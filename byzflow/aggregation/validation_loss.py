"""`ValidationLoss`: a `server_loss` from a model, its validation data and its criterion."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from copy import deepcopy
from inspect import signature
from numbers import Integral
from typing import Any

import torch
from torch import Tensor, nn

from byzflow.aggregation.state_dicts import read_arrays
from byzflow.aggregation.validation_data import count_samples, map_tensors, read_batches
from byzflow.errors import ArgumentError, DataError, ModelError, SpecError, suggest_names
from byzflow.rows import view_as_tensor

TARGET_KEYS = ("labels", "label", "targets", "target", "y")
HALF_DTYPES = (torch.bfloat16, torch.float16)


class ValidationLoss:
    """The mean loss of a model's weights on fixed samples, for the `server_loss` of `Robust` and `RobustServer`.

    It evaluates its own copy of the model, in evaluation mode and without gradients. A model that trains in half
    precision is copied as float32, because rounding would hide the effect of one client.

    Call it with an `ArrayRecord`, a state dict, or a list of arrays. A part of the model, such as a PEFT adapter,
    replaces only that part. An unknown name raises ModelError.

    Parameters
    ----------
    model : a network like the clients' own. It is never changed.
    data : a pair of tensors, a Dataset, or an iterable of batches. It is read once, so shuffling and augmentation add
        no noise. A batch is `(*inputs, targets)`, or a mapping whose targets have the key "labels" or "label".
    criterion : the clients' training loss, as the mean over a batch: `criterion(outputs, targets)`. It gets float32
        outputs, or a float64 model's own. Omit it to use the loss of a Hugging Face model, or the `training_step` of a
        LightningModule.
    max_samples : of more samples, it keeps a seeded random choice of so many. It reads at most 200,000 of a stream.
    device : where the copy runs, by default where the model is. It moves there at its first call, so a server without
        a GPU can name one of its `pool`.

    >>> import byzflow
    >>> import torch
    >>> net, data = torch.nn.Linear(4, 2), (torch.randn(200, 4), torch.randint(2, (200,)))
    >>> loss = byzflow.ValidationLoss(net, data, torch.nn.functional.cross_entropy)
    >>> round(loss({"weight": torch.zeros(2, 4), "bias": torch.zeros(2)}), 3)
    0.693
    """

    def __init__(
        self,
        model: nn.Module,
        data: Any,
        criterion: Callable[[Any, Any], Any] | None = None,
        *,
        max_samples: int = 256,
        device: str | torch.device | None = None,
    ) -> None:
        _check_arguments(model, criterion, max_samples)
        self._model = deepcopy(model).eval()
        self._model.zero_grad()
        parameters = [parameter for parameter in self._model.parameters() if parameter.is_floating_point()]
        trained = [parameter for parameter in parameters if parameter.requires_grad] or parameters
        if any(parameter.dtype in HALF_DTYPES for parameter in trained):
            self._model.float()
        self._dtype = parameters[0].dtype
        self._device = _parse_device(parameters[0].device if device is None else device)
        self._criterion = deepcopy(criterion) if isinstance(criterion, nn.Module) else criterion
        self._batches = read_batches(data, int(max_samples))
        self._is_on_device = False
        self._originals: dict[str, Tensor] = {}  # of each array that a call has replaced
        self._check_batch(self._batches[0])
        if hasattr(model, "training_step"):  # it has no Trainer to log to
            vars(self._model).update(log=_ignore_arguments, log_dict=_ignore_arguments)

    def __repr__(self) -> str:
        return f"ValidationLoss({type(self._model).__name__}, {sum(map(count_samples, self._batches))} samples)"

    def __call__(self, weights: Any) -> float:
        """Return the mean loss of the samples with these weights."""
        if not self._is_on_device:
            self._move_to_device()
        sizes = list(map(count_samples, self._batches))
        with torch.no_grad():
            self._load_weights(weights.state_dict() if isinstance(weights, nn.Module) else weights)
            losses = [self._compute_loss(batch, index) for index, batch in enumerate(self._batches)]
        for module in self._model.modules():
            if hasattr(module, "compute") and hasattr(module, "reset"):  # a metric of training_step would grow
                module.reset()  # type: ignore[operator]
        return sum(size * loss.mean().item() for size, loss in zip(sizes, losses, strict=True)) / sum(sizes)

    def _check_batch(self, batch: Any) -> None:
        if self._criterion is not None:
            _split_targets(batch)
        elif not hasattr(self._model, "training_step") and not isinstance(batch, Mapping):
            raise ArgumentError(
                f"ValidationLoss needs a criterion for {type(self._model).__name__}: pass the clients' training loss, "
                "such as torch.nn.functional.cross_entropy. A Hugging Face model needs none if its batches are mappings"
            )

    def _move_to_device(self) -> None:
        self._model.to(self._device)
        if isinstance(self._criterion, nn.Module):
            self._criterion.to(self._device)
        self._batches = map_tensors(lambda tensor: tensor.to(self._device), self._batches)
        self._is_on_device = True

    def _compute_loss(self, batch: Any, index: int) -> Tensor:
        model: Any = self._model
        wide_dtype = torch.promote_types(self._dtype, torch.float32)
        batch = _copy_as(wide_dtype, batch)  # a step may change its batch in place
        if self._criterion is not None:
            inputs, targets = _split_targets(batch)
            inputs = inputs if wide_dtype == self._dtype else _copy_as(self._dtype, inputs)
            outputs = model(**inputs) if isinstance(inputs, Mapping) else model(*inputs)
            result = self._criterion(_copy_as(wide_dtype, getattr(outputs, "logits", outputs)), targets)
        elif hasattr(model, "training_step"):
            takes_index = len(signature(model.training_step).parameters) > 1
            result = model.training_step(batch, index) if takes_index else model.training_step(batch)
        else:
            tensors = {key: value for key, value in batch.items() if isinstance(value, Tensor)}
            result = model(**{"labels" if key == "label" else key: value for key, value in tensors.items()})
            result = result if isinstance(result, Mapping) else None
        loss = result.get("loss") if isinstance(result, Mapping) else result
        if not isinstance(loss, Tensor | float):
            advice = "pass a criterion that returns a tensor, or give a Hugging Face model's batches the key 'labels'"
            raise ModelError(f"ValidationLoss got {type(loss).__name__} as the loss of a batch: {advice}")
        return torch.as_tensor(loss)

    def _load_weights(self, weights: Any) -> None:
        if not isinstance(weights, Mapping | list | tuple) or not len(weights):
            raise ArgumentError(f"ValidationLoss needs a state dict or a list of arrays, got {weights!r:.60}")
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
        for name in self._originals.keys() - replaced:
            own[name].copy_(self._originals.pop(name))
        for name in replaced - self._originals.keys():
            self._originals[name] = own[name].to("cpu", copy=True)
        for name, value in values.items():
            own[name].copy_(value)


def _check_arguments(model: Any, criterion: Any, max_samples: Any) -> None:
    if not isinstance(model, nn.Module) or not any(part.is_floating_point() for part in model.parameters()):
        raise ArgumentError(f"ValidationLoss needs a torch.nn.Module with weights, such as Net(), got {model!r:.60}")
    if isinstance(criterion, type) or not (criterion is None or callable(criterion)):
        raise ArgumentError(f"criterion must be a function, such as cross_entropy, got {criterion!r:.60}")
    if getattr(criterion, "reduction", "mean") == "sum":
        raise SpecError('ValidationLoss needs the mean loss of a batch, got reduction="sum": use "mean"')
    if criterion is None and not getattr(model, "automatic_optimization", True):
        raise SpecError("a training_step with manual optimization changes the model: pass a criterion")
    if not isinstance(max_samples, Integral) or isinstance(max_samples, bool) or max_samples < 1:
        raise SpecError(f"max_samples must be an integer >= 1, got {max_samples!r:.60}")


def _parse_device(device: Any) -> torch.device:
    try:
        return torch.device(device)
    except (RuntimeError, TypeError):
        raise SpecError(f'device must be one of torch, such as "cpu" or "cuda", got {device!r:.60}') from None


def _ignore_arguments(*args: Any, **kwargs: Any) -> None:
    pass


def _copy_as(dtype: torch.dtype, batch: Any) -> Any:
    return map_tensors(lambda tensor: tensor.to(dtype if tensor.is_floating_point() else None, copy=True), batch)


def _split_targets(batch: Any) -> tuple[Any, Any]:
    """Return the model's arguments, as a sequence or by keyword, and the targets. Raises DataError without any."""
    if isinstance(batch, list | tuple) and len(batch) > 1:
        *inputs, targets = batch
        return inputs[0] if isinstance(inputs[0], Mapping) else inputs, targets
    for key in TARGET_KEYS:
        if isinstance(batch, Mapping) and key in batch:
            tensors = {name: value for name, value in batch.items() if name != key and isinstance(value, Tensor)}
            return tensors if len(tensors) > 1 else list(tensors.values()), batch[key]
    actual = f"the keys {list(batch)}" if isinstance(batch, Mapping) else "no targets"
    raise DataError(f"ValidationLoss needs batches (inputs, targets), or with the key 'label', got {actual}")


def _list_arrays(model: nn.Module) -> dict[str, Tensor]:
    """Return the parameters and buffers of a state dict, in its order. A copy in that dict could not be loaded."""
    arrays = dict([*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)])
    return {name: arrays[name] for name in model.state_dict() if name in arrays}


def _name_arrays(model: nn.Module, own: Mapping[str, Tensor], arrays: Mapping[Any, Any]) -> dict[str, Any]:
    """Return the arrays by the model's names. They may have positions, or the names of a saved PEFT adapter."""
    if arrays.keys() <= own.keys():
        return dict(arrays)
    if all(str(key).isdecimal() for key in arrays):
        return dict(zip(_find_order(model, own, list(arrays.values())), arrays.values(), strict=True))
    names = _list_adapter_names(model, own) | {name: name for name in own}
    for key in arrays.keys() - names.keys():
        raise ModelError(f"the model of ValidationLoss has no array {key!r:.100}; {suggest_names(str(key), own)}")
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
