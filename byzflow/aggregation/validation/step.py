"""The loss of a model on batches, as the user's own code computes it."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from inspect import Signature
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from byzflow.aggregation.validation.batches import TARGET_KEYS, count_samples, find_targets, list_tensors, map_tensors
from byzflow.common.torch_internals import TRAINER_ATTRIBUTE
from byzflow.common.type_hints import read_signature
from byzflow.errors import ArgumentError, DataError, ModelError, format_error

CLASS_LOSSES = (functional.cross_entropy, functional.nll_loss)
TORCH_LOSS_MODULES = (functional.__name__, nn.MSELoss.__module__)
# Batch hooks ask their Trainer for the stage, to augment only in training.
STAGES = {"training": False, "validating": True, "testing": False, "predicting": False, "sanity_checking": False}
COUNTERS = {"current_epoch": 0, "global_step": 0, "global_rank": 0, "local_rank": 0, "world_size": 1}
LOGGING = {"is_global_zero": True, "logger": None, "loggers": (), "progress_bar_callback": None}


@dataclass
class ValidationStep:
    model: Any
    criterion: Any
    dtype: torch.dtype
    device: torch.device
    input_keys: Sequence[str] = ()

    def move_to_device(self) -> None:
        self.model.to(self.device)
        if isinstance(self.criterion, nn.Module):
            self.criterion.to(self.device)

    def compute_mean(self, batches: list[Any], is_time_first: bool = False) -> float:
        """Return the mean of the batches' losses, each weighted by the number that it was divided by."""
        modes = [_Divisors() for _ in batches]
        losses = [self._compute_loss(batch, index, modes[index]) for index, batch in enumerate(batches)]
        weights: list[float] = list(map(_count_targets if is_time_first else count_samples, batches))
        has_one_divisor = all(len(set(mode.divisors)) == 1 for mode in modes)
        if has_one_divisor and any(mode.is_weighted for mode in modes):
            weights = [sum(mode.divisors) for mode in modes]
        terms = [weight * loss.item() for weight, loss in zip(weights, losses, strict=True) if weight]
        return sum(terms) / sum(weights) if terms else torch.nan

    def compute_joint_loss(self, batches: list[Any]) -> float:
        """Call the criterion once on all outputs, so that it may weight the samples in any way."""
        outputs, targets = zip(*self.predict(batches), strict=True)
        return _read_loss(self.criterion(torch.cat(outputs), torch.cat(targets))).item()

    def predict(self, batches: list[Any]) -> Iterator[tuple[Any, Any]]:
        """Yield the criterion's arguments for each batch."""
        wide_dtype = torch.promote_types(self.dtype, torch.float32)
        for batch in batches:
            inputs, targets = self._split_targets(self._transfer_batch(batch))
            inputs = inputs if wide_dtype == self.dtype else _copy_as(self.dtype, inputs)
            outputs = self.model(**inputs) if isinstance(inputs, Mapping) else self.model(*inputs)
            outputs = _copy_as(wide_dtype, getattr(outputs, "logits", outputs))
            yield outputs, _match_targets(self.criterion, outputs, targets)

    def _compute_loss(self, batch: Any, index: int, divisors: _Divisors) -> Tensor:
        model = self.model
        if self.criterion is not None:
            (arguments,) = self.predict([batch])
            with divisors:
                return _read_loss(self.criterion(*arguments))
        batch = self._transfer_batch(batch)
        if hasattr(model, "training_step"):
            takes_index = len(read_signature(model.training_step).parameters) > 1
            with divisors:
                return _read_loss(model.training_step(batch, index) if takes_index else model.training_step(batch))
        if not isinstance(batch, Mapping):
            raise ArgumentError(
                f"ValidationLoss needs a criterion for {type(model).__name__}: pass the clients' training loss, "
                "such as torch.nn.functional.cross_entropy. A Hugging Face model needs none if its batches are mappings"
            )
        tensors = {"labels" if key == "label" else key: part for key, part in batch.items() if isinstance(part, Tensor)}
        with divisors:
            result = model(**self._select_keywords(tensors, tensors))
        return _read_loss(result if isinstance(result, Mapping) else None)

    def _transfer_batch(self, batch: Any) -> Any:
        model = self.model
        batch = _copy_as(torch.promote_types(self.dtype, torch.float32), batch)  # a step may change it in place
        if not hasattr(model, "transfer_batch_to_device"):
            return map_tensors(lambda tensor: tensor.to(self.device), batch)
        state = SimpleNamespace(fn="validate", stage="validate")
        trainer = SimpleNamespace(**STAGES, **COUNTERS, **LOGGING, evaluating=True, state=state)
        vars(model)[TRAINER_ATTRIBUTE] = trainer
        if type(batch) is tuple and _overrides_hooks(model):
            batch = list(batch)  # as from a DataLoader, so a hook may assign to it
        try:
            batch = model.on_before_batch_transfer(map_tensors(Tensor.cpu, batch), 0)
            return model.on_after_batch_transfer(model.transfer_batch_to_device(batch, self.device, 0), 0)
        except (AttributeError, LookupError, TypeError) as error:
            reason = format_error(error)
            if isinstance(error, AttributeError) and error.obj is trainer:
                reason = f"there is no trainer.{error.name}"
            problem = f"a batch hook of {type(model).__name__} fails in ValidationLoss ({reason:.200})"
            raise ModelError(f"{problem}: pass a module without that hook, and prepared batches") from error
        finally:
            vars(model)[TRAINER_ATTRIBUTE] = None

    def _split_targets(self, batch: Any) -> tuple[Any, Any]:
        """Return the model's arguments, as a sequence or by keyword, and the targets. Raises DataError without any."""
        if isinstance(batch, list | tuple) and len(batch) > 1:
            *inputs, targets = batch
            if self.input_keys:
                return self._select_given(inputs[0]), targets
            return self._select_keywords(inputs[0], inputs[0]) if isinstance(inputs[0], Mapping) else inputs, targets
        need = "ValidationLoss needs batches (inputs, targets), or with the key 'label'"
        if not isinstance(batch, Mapping):
            raise DataError(f"{need}, got no targets")
        tensors = {name: value for name, value in batch.items() if isinstance(value, Tensor)}
        label = next((key for key in TARGET_KEYS if key in batch), None)
        if label is None:
            arguments = [name for name in _read_forward_signature(self.model).parameters if name in tensors]
            columns = ", ".join(f"b[{name!r}]" for name in dict.fromkeys([*arguments, *tensors]))
            line = f"[({columns}) for b in data], where data is a loader, a Dataset or a list of dicts"
            raise DataError(f"{need}, got the keys {list(batch)}: with the targets last, pass {line}")
        if self.input_keys:
            return self._select_given(batch), batch[label]
        tensors.pop(label, None)
        if len(tensors) == 1:
            return list(tensors.values()), batch[label]
        return self._select_keywords({key: batch[key] for key in batch if key != label}, tensors), batch[label]

    def _select_keywords(self, columns: Mapping[str, Any], tensors: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the columns that `forward` names, or the tensors for its `**kwargs`. Raises DataError for too few."""
        forward = _read_forward_signature(self.model)
        takes_any = any(parameter.kind == parameter.VAR_KEYWORD for parameter in forward.parameters.values())
        keywords = tensors if takes_any else {key: columns[key] for key in columns if key in forward.parameters}
        with suppress(TypeError):  # an argument is missing
            if forward.bind(**keywords).arguments:
                return keywords
        choices = " or ".join(f"inputs={key!r}" for key in tensors or columns)
        raise DataError(
            f"ValidationLoss cannot tell which keys forward({', '.join(forward.parameters)}) needs: with a criterion, "
            f"pass {choices:.300}, or a list of keys in the order of these arguments"
        )

    def _select_given(self, columns: Any) -> Any:
        """Return the values of `inputs`: by keyword if `forward` has these names, and otherwise in their order."""
        keys = list(columns) if isinstance(columns, Mapping) else []
        if not all(key in keys for key in self.input_keys):
            raise DataError(f"inputs={list(self.input_keys)} must be keys of each batch, which has {keys}: correct it")
        selected = {key: columns[key] for key in self.input_keys}
        parameters = _read_forward_signature(self.model).parameters
        takes_order = any(parameter.kind < parameter.KEYWORD_ONLY for parameter in parameters.values())
        return list(selected.values()) if takes_order and selected.keys() - parameters.keys() else selected


class _Divisors(TorchFunctionMode):
    """Records what each mean cross-entropy divides by: the class weights of the targets that it does not ignore."""

    def __init__(self) -> None:
        self.divisors: list[float] = []
        self.is_weighted = False

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func in CLASS_LOSSES and kwargs["reduction"] == "mean" and not args[1].is_floating_point():
            targets = args[1].long()
            counted = targets[targets != kwargs["ignore_index"]]
            divisor = len(counted) if kwargs["weight"] is None else kwargs["weight"][counted].sum().item()
            self.divisors.append(divisor)
            self.is_weighted |= divisor != max(targets.numel(), 1)
        return result


def _read_forward_signature(model: nn.Module) -> Signature:
    with suppress(ValueError):  # a scripted module has none
        return read_signature(model.forward)
    return read_signature(model.__call__)


def _overrides_hooks(model: Any) -> bool:
    hooks = model.on_before_batch_transfer, model.transfer_batch_to_device, model.on_after_batch_transfer
    return not all(getattr(hook, "__qualname__", "").startswith("DataHooks.") for hook in hooks)


def _match_targets(criterion: Any, outputs: Any, targets: Any) -> Any:
    """Return the targets in the shape and type that a criterion of torch needs. Another one may reshape by itself."""
    criterion = criterion.module if isinstance(criterion, nn.DataParallel) else criterion
    criterion = getattr(criterion, "func", criterion)  # of a partial
    if getattr(criterion, "__module__", "") not in TORCH_LOSS_MODULES or not isinstance(targets, Tensor):
        return targets
    if not isinstance(outputs, Tensor):
        key = next(iter(outputs)) if isinstance(outputs, Mapping) else 0
        raise ModelError(
            f"the criterion of ValidationLoss needs one tensor, and the model returns a {type(outputs).__name__}: "
            f"select it, as in lambda outputs, targets: criterion(outputs[{key!r}], targets)"
        )
    name = getattr(criterion, "__name__", type(criterion).__name__).lower().replace("_", "")
    if name.startswith(("crossentropy", "nll")):
        return targets.squeeze(1) if targets.ndim == outputs.ndim > 1 else targets
    if name.startswith(("bce", "binary")):
        targets = targets.to(outputs.dtype)
    return targets.reshape(outputs.shape) if targets.squeeze().shape == outputs.squeeze().shape else targets


def _read_loss(result: Any) -> Tensor:
    loss = result.get("loss") if isinstance(result, Mapping) else result
    if not isinstance(loss, Tensor | float):
        advice = "pass a criterion that returns a tensor, or give a Hugging Face model's batches the key 'labels'"
        raise ModelError(f"ValidationLoss got {type(loss).__name__} as the loss of a batch: {advice}")
    return torch.as_tensor(loss).mean()


def _count_targets(batch: Any) -> int:
    return list_tensors([find_targets(batch), batch])[0].numel()


def _copy_as(dtype: torch.dtype, batch: Any) -> Any:
    return map_tensors(lambda tensor: tensor.to(dtype if tensor.is_floating_point() else None, copy=True), batch)
