"""What the constructor of `ValidationLoss` finds out by running a spare copy of the model."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import ExitStack, suppress
from enum import IntEnum
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from byzflow.aggregation.validation_batches import count_samples, has_rows, list_tensors, map_tensors, take_rows
from byzflow.aggregation.validation_step import CLASS_LOSSES, ONE_OUTPUT, ValidationStep
from byzflow.common.torch_internals import is_batch_or_instance_norm
from byzflow.errors import ByzflowError, DataError, ModelError, format_error

TRIAL_ROWS = 6
MAX_JOINT_OUTPUTS = 1 << 20  # numbers, so that a vocabulary's logits stay in their batches
ARITHMETIC = ("sub", "rsub", "mul", "div")


class Rows(IntEnum):
    """How the outputs react if the rows of a batch are reordered or split. Higher values allow more."""

    FIXED = 0  # it fails, as with sorted lengths
    ORDERED = 1  # they change with the order, so the rows are time steps
    COUPLED = 2  # they depend on the other rows
    RANDOM = 3  # they differ in each call
    INDEPENDENT = 4


class Trial:
    def __init__(self, step: ValidationStep, original: nn.Module) -> None:
        self._step = step
        self._original = original
        step.move_to_device()
        rounding = 1e-4 if step.device.type == "cpu" else 4e-3  # a GPU may convolve in TF32
        self._tolerance = max(rounding, 4 * torch.finfo(step.dtype).eps)
        for parameter in step.model.parameters():
            if parameter.is_floating_point() and not nn.parameter.is_lazy(parameter):
                if not parameter.any() or parameter.isnan().any():  # such a layer would hide what it gets
                    parameter.uniform_(0, 0.1)
                parameter.requires_grad_()  # tells outputs from targets

    def classify_rows(self, batch: Any) -> Rows:
        with suppress(Exception):  # the user's code may reject a changed batch in any way
            if has_rows(batch):
                return self._compare_outputs(batch)
        return Rows.FIXED

    def can_evaluate(self, batch: Any) -> bool:
        with suppress(Exception):
            self._step.compute_mean([batch])
            return True
        return False

    def is_mean(self, batch: Any) -> bool:
        """Return whether the loss stays if each sample comes twice. A sum or a contrastive loss does not."""
        rows = _spread_rows(batch)[::2]
        with suppress(Exception):
            once, twice = (self._step.compute_mean([take_rows(batch, rows * times)]) for times in (1, 2))
            return math.isclose(once, twice, rel_tol=self._tolerance)
        return False

    def has_one_output(self, batch: Any) -> bool:
        with suppress(Exception):
            return len(self._trace_rows(batch, [0, 0])[1]) == 2
        return False

    def can_join_outputs(self, batches: list[Any]) -> bool:
        """Return whether each sample has a short vector of outputs, whatever its batch."""
        if self._step.criterion is None:
            return False
        with suppress(Exception):
            by_shape = {repr(map_tensors(lambda tensor: tensor.shape, batch)): batch for batch in batches}
            samples = [take_rows(batch, _spread_rows(batch)[:2]) for batch in by_shape.values()]
            outputs, _ = map(torch.cat, zip(*self._step.predict(samples), strict=True))  # nested targets raise
            has_vectors = outputs.ndim <= 2 and len(outputs) == sum(map(count_samples, samples))
            is_small = outputs[0].numel() * sum(map(count_samples, batches)) <= MAX_JOINT_OUTPUTS
            return has_vectors and is_small
        return False

    def check_batches(self, batches: list[Any]) -> None:
        """Raise an error of byzflow unless the batches have a finite loss that depends on the copy's weights."""
        try:
            with _Inspection() as inspection:
                loss = self._step.compute_mean(batches)
        except ByzflowError:
            raise
        except Exception as error:
            shapes = map_tensors(lambda tensor: tuple(tensor.shape), batches[0])
            advice = "pass batches (*inputs, targets), and a criterion for criterion(model(*inputs), targets)"
            problem = f"ValidationLoss cannot evaluate batches like {shapes!s:.150} ({format_error(error):.200})"
            raise ModelError(f"{problem}: {advice}") from error
        pairs = zip(self._original.named_parameters(), self._step.model.parameters(), strict=False)
        for (name, original), copy in pairs:
            if id(original) in inspection.parameters and id(copy) not in inspection.parameters:
                problem = f"the copy of the model in ValidationLoss still uses your own {name!r}"
                raise ModelError(f"{problem}: pass a model whose methods have not been replaced")
        if not math.isfinite(loss) and not self._is_finite_with_zero_weights(batches):
            advice = "remove the samples with missing values, and the batches without a target"
            raise DataError(f"ValidationLoss needs a finite loss, got {loss} with the given model: {advice}")
        largest = max(batches, key=count_samples)
        if count_samples(largest) > 1 and (problem := self.describe_broadcast(largest)):
            raise ModelError(problem)

    def _is_finite_with_zero_weights(self, batches: list[Any]) -> bool:
        """Return whether the data are sound. Random weights may overflow on unscaled inputs."""
        parameters = [part for part in self._step.model.parameters() if part.requires_grad]
        values = [part.clone() for part in parameters]
        for part in parameters:
            part.zero_()
        try:
            return math.isfinite(self._step.compute_mean(batches))
        except Exception:  # the user's code may reject such outputs in any way
            return False
        finally:
            for part, value in zip(parameters, values, strict=True):
                part.copy_(value)

    def describe_broadcast(self, batch: Any) -> str:
        """Return the problem if the loss broadcasts at two batch sizes. One size may equal a layer's by chance."""
        for size in 2, 3:
            inspection = _Inspection()
            with suppress(Exception), torch.enable_grad(), inspection:
                self._step.compute_mean([take_rows(batch, [0] * size)])
            if size not in inspection.broadcasts:
                return ""
        return inspection.broadcasts[size]

    def _compare_outputs(self, batch: Any) -> Rows:
        rows = _spread_rows(batch)
        loss, outputs = self._trace_rows(batch, rows)
        reordered_loss, reordered = self._trace_rows(batch, rows[1::2] + rows[::2])
        if not self._are_close(outputs, reordered):
            if not self._are_close(outputs, self._trace_rows(batch, rows)[1]):
                return Rows.RANDOM
            # A step that loops over its samples only ends with another one.
            is_loop = self._step.criterion is None and math.isclose(loss, reordered_loss, rel_tol=1e-6)
            return Rows.COUPLED if is_loop else Rows.ORDERED
        if abs(loss - reordered_loss) > self._tolerance * abs(loss):
            return Rows.COUPLED
        norms = filter(is_batch_or_instance_norm, self._step.model.modules())
        if len(rows) == 1 or any(norm.running_mean is None for norm in norms):  # any random batch suits such a norm
            return Rows.INDEPENDENT
        _, halves = self._trace_rows(batch, rows[::2], rows[1::2])
        return Rows.INDEPENDENT if self._are_close(outputs, halves) else Rows.COUPLED

    def _trace_rows(self, batch: Any, *groups: list[int]) -> tuple[float, Tensor]:
        """Return the last group's loss, and some outputs of each row. They are sorted, to suit any layout."""
        step = self._step
        latest: dict[str, Any] = {}
        values = []
        with ExitStack() as stack:
            for module in step.model.modules():  # a training_step returns no outputs, so the last layer's count
                is_layer = bool(list(module.parameters(recurse=False)))
                is_traced = is_layer or (module is step.model and step.criterion is not None)
                if is_traced and not isinstance(module, torch.jit.ScriptModule):
                    stack.enter_context(module.register_forward_hook(lambda _, __, out: latest.update(outputs=out)))
            for rows in groups:
                part = [take_rows(batch, rows)]
                loss = step.compute_mean(part)
                tensors = list_tensors(latest or list(step.predict(part)))
                outputs = next(tensor for tensor in tensors if tensor.numel() >= len(rows))
                values.append(outputs[..., :TRIAL_ROWS].flatten() if outputs.ndim > 1 else outputs.flatten())
        return loss, torch.cat(values).float().nan_to_num(0, 0, 0).sort().values

    def _are_close(self, first: Tensor, second: Tensor) -> bool:
        return first.shape == second.shape and bool((first - second).abs().max() <= self._tolerance * first.abs().max())


class _Inspection(TorchFunctionMode):
    """Refuses meaningless arguments of torch's losses. Records the used parameters, and arithmetic that broadcasts."""

    def __init__(self) -> None:
        self.parameters: set[int] = set()
        self.broadcasts: dict[int, str] = {}

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(func, "__name__", "").strip("_")
        if name != "get":  # of an attribute, such as the device
            self.parameters.update(id(part) for part in args if isinstance(part, nn.Parameter))
        if func in CLASS_LOSSES:
            if args[0].shape[1:2] == (1,) and len(args[0]) > 1:
                raise ModelError(ONE_OUTPUT.format(tuple(args[0].shape)))
        elif name.endswith("loss") and (problem := _describe_shapes(*args[:2])):
            self.broadcasts[len(args[0])] = problem
            raise ModelError(problem)
        elif name in ARITHMETIC and (problem := _describe_shapes(*args[:2])):
            joins_outputs_and_targets = args[0].requires_grad != args[1].requires_grad
            if joins_outputs_and_targets:
                self.broadcasts[len(args[0])] = problem
        return func(*args, **(kwargs or {}))


def _describe_shapes(first: Any = None, second: Any = None) -> str:
    if not isinstance(first, Tensor) or not isinstance(second, Tensor) or first.ndim == second.ndim:
        return ""
    if first.shape[:1] != second.shape[:1] or first.numel() != second.numel() or len(first) == 1:
        return ""
    return (
        f"the loss in ValidationLoss broadcasts the shapes {tuple(first.shape)} and {tuple(second.shape)}, so it "
        "compares each output with each target: use outputs.reshape(targets.shape) in it"
    )


def _spread_rows(batch: Any) -> list[int]:
    size = count_samples(batch)
    return sorted({row * size // TRIAL_ROWS for row in range(TRIAL_ROWS)})
