"""What the constructor of `ValidationLoss` finds out by running a spare copy of the model."""

import math
from collections.abc import Callable
from contextlib import ExitStack, suppress
from enum import IntEnum
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from byzflow.aggregation.validation.batches import count_samples, has_rows, list_tensors, map_tensors, take_rows
from byzflow.aggregation.validation.step import CLASS_LOSSES, ValidationStep
from byzflow.common.torch_internals import is_batch_or_instance_norm
from byzflow.errors import ByzflowError, DataError, ModelError, format_error

TRIAL_ROWS = 6
SMALL_WEIGHT_FACTOR = 1e-3
MAX_JOINT_OUTPUTS = 1 << 20  # numbers, so that a vocabulary's logits stay in their batches
ARITHMETIC = ("sub", "rsub", "mul", "div")
NOISE = ("rand", "rand_like", "randn", "randn_like", "normal_")
ONE_OUTPUT = (
    "a cross-entropy needs at least 2 outputs for each sample, got the shape {}: give ValidationLoss the clients' own "
    "loss, such as binary_cross_entropy_with_logits or mse_loss"
)
BROADCAST = (
    "the loss in ValidationLoss broadcasts the shapes {} and {}, so it compares each output with each target: unless "
    "you mean that, use outputs.reshape(targets.shape) in it"
)
SHARED = "the copy of the model in ValidationLoss still uses your own {!r}: pass a model without replaced methods"
NOT_FINITE = "ValidationLoss needs a finite loss, got {}: remove missing values, and the batches without a target"


class Rows(IntEnum):
    """How the outputs react if the rows of a batch are reordered or split. Higher values allow more."""

    FIXED = 0  # it fails, as with sorted lengths
    ORDERED = 1  # they change with the order, so the rows are time steps
    COUPLED = 2  # they depend on the other rows
    RANDOM = 3  # they differ in each call
    INDEPENDENT = 4


class Trial:
    def __init__(self, step: ValidationStep, original: nn.Module, has_device: bool) -> None:
        self._step = step
        self._original = original
        self._has_device = has_device  # else only the workers have it, and the model may be slow or fail here
        step.move_to_device()
        rounding = 1e-4 if step.device.type == "cpu" else 4e-3  # a GPU may convolve in TF32
        self._tolerance = max(rounding, 4 * torch.finfo(step.dtype).eps)
        for parameter in step.model.parameters():
            if parameter.is_floating_point() and not nn.parameter.is_lazy(parameter):
                if not parameter.any() or parameter.isnan().any():  # such a layer would hide what it gets
                    parameter.uniform_(0, 0.1)
                parameter.requires_grad_()  # tells outputs from targets
        # These couple the rows, but any random batch suits them.
        self._batch_norms = [norm for norm in list_norms(step.model) if norm.running_mean is None]

    def classify_rows(self, batch: Any) -> Rows:
        with suppress(Exception):  # the user's code may reject a changed batch in any way
            if has_rows(batch):
                return self._compare_outputs(batch)
        return Rows.FIXED

    def compute_loss(self, batches: list[Any]) -> float:
        with suppress(Exception):
            return self._step.compute_mean(batches)
        return math.nan

    def can_evaluate(self, batch: Any) -> bool:
        with suppress(Exception):
            self._step.compute_mean([batch])
            return True
        return False

    def have_equal_loss(self, first: list[Any], second: list[Any]) -> bool:
        return math.isclose(self.compute_loss(first), self.compute_loss(second), rel_tol=self._tolerance)

    def is_mean(self, batch: Any) -> bool:
        """Return whether the loss stays if each sample comes twice. A sum or a contrastive loss does not."""
        rows = _spread_rows(batch)[::2]
        return self.have_equal_loss([take_rows(batch, rows)], [take_rows(batch, rows * 2)])

    def adds_rows(self, batch: Any, classes: list[int]) -> bool:
        """Return whether the loss of a few rows is seen to be the sum, or a weighted mean, of their single losses."""
        with ExitStack() as stack, _WithoutNoise():
            for norm in self._batch_norms:
                stack.enter_context(norm.register_forward_hook(lambda _, inputs, __: inputs[0]))
            if not math.isfinite(self.compute_loss([batch])):  # random weights may overflow on unscaled inputs
                for parameter in self._step.model.parameters():
                    parameter.mul_(SMALL_WEIGHT_FACTOR)
            rows = range(count_samples(batch))
            singles = [self._measure(batch, row, row) for row in rows]  # `squeeze()` fails on one row
            counted = sorted((row for row in rows if math.isfinite(singles[row])), key=singles.__getitem__)
            low, top = counted[0], counted[-1]
            classes = classes or list(rows)  # a weight that varies within a class depends on the outputs
            weights = {classes[top]: 1.0}
            for row in counted:
                if classes[row] not in weights:
                    pair = self._measure(batch, row, top)
                    is_tie = pair == singles[row]
                    weights[classes[row]] = 1 if is_tie else (singles[top] - pair) / (pair - singles[row])
            for group in [*counted, top], [low, low, top]:  # a repeated row gives a metric loss a positive pair
                loss, losses = self._measure(batch, *group), [singles[row] for row in group]
                results = fmean(losses), sum(losses) / 2, fmean(losses, [weights[classes[row]] for row in group])
                if not any(math.isclose(loss, result, rel_tol=self._tolerance) for result in results):
                    return False
            return singles[low] < singles[top]  # a loss of pairs is the same for each single row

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

    def list_doubts(self, batches: list[Any]) -> list[str]:
        """Return what may be wrong with the loss of these batches. Raise an error of byzflow for a certain mistake."""
        batches = batches if self._has_device else batches[:1]
        try:
            with _Inspection() as inspection:
                loss = self._step.compute_mean(batches)
        except ByzflowError:
            raise
        except Exception as error:
            shapes = map_tensors(lambda tensor: tuple(tensor.shape), batches[0])
            advice = "pass batches (*inputs, targets), and a criterion for criterion(model(*inputs), targets)"
            problem = f"ValidationLoss cannot evaluate batches like {shapes!s:.150} ({format_error(error):.200})"
            if self._has_device and not self._has_unset_buffers():
                raise ModelError(inspection.one_output or f"{problem}: {advice}") from error
            return [problem]
        if inspection.one_output and loss == 0:
            raise ModelError(inspection.one_output)
        doubts = [inspection.one_output, self._describe_broadcast(max(batches, key=count_samples))]
        used, copies = inspection.parameters, list(self._step.model.parameters())
        pairs = zip(self._original.named_parameters(), copies, strict=False)
        if shared := [name for (name, own), copy in pairs if id(own) in used and id(copy) not in used]:
            doubts.append(SHARED.format(shared[0]))
            if used.isdisjoint(map(id, copies)):
                raise ModelError(doubts[-1])
        if not math.isfinite(loss):
            for parameter in copies:  # random weights may overflow on unscaled inputs
                parameter.zero_()
            if not math.isfinite(self.compute_loss(batches)):
                doubts.append(NOT_FINITE.format(loss))
                if not self._has_unset_buffers() and not all(part.sum().isfinite() for part in list_tensors(batches)):
                    raise DataError(doubts[-1])
        return list(filter(None, doubts))

    def _has_unset_buffers(self) -> bool:
        """Return whether the first weights may yet fill a buffer, such as the scale of the inputs."""
        modules = [module for module in self._step.model.modules() if not is_batch_or_instance_norm(module)]
        buffers = [part for module in modules for part in module.buffers(False) if not nn.parameter.is_lazy(part)]
        return not all(0 < part.float().abs().sum() < math.inf for part in buffers)

    def _describe_broadcast(self, batch: Any) -> str:
        """Return the problem if the loss broadcasts at two batch sizes. One size may equal a layer's by chance."""
        for size in 2, 3:
            inspection = _Inspection()
            with suppress(Exception), torch.enable_grad(), inspection:
                self._measure(batch, *[0] * size)
            if size not in inspection.broadcasts or count_samples(batch) == 1:
                return ""
        return inspection.broadcasts[size]

    def _measure(self, batch: Any, *rows: int) -> float:
        return self._step.compute_mean([take_rows(batch, rows)])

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
        if len(rows) == 1 or self._batch_norms:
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
    """Records the used parameters, doubtful arguments of a cross-entropy, and arithmetic that broadcasts."""

    def __init__(self) -> None:
        self.parameters: set[int] = set()
        self.broadcasts: dict[int, str] = {}
        self.one_output = ""

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(func, "__name__", "").strip("_")
        if name != "get":  # of an attribute, such as the device
            self.parameters.update(id(part) for part in args if isinstance(part, nn.Parameter))
        if func in CLASS_LOSSES:
            is_list = args[0].ndim == args[1].ndim == 1  # the scores of a listwise loss, or of two classes
            is_binary = is_list and not math.isclose(args[1].sum().item(), 1, rel_tol=1e-4)
            if is_binary or (args[0].shape[1:2] == (1,) and len(args[0]) > 1):
                self.one_output = ONE_OUTPUT.format(tuple(args[0].shape))
        elif (name.endswith("loss") or name in ARITHMETIC) and _is_broadcast(*args[:2]):
            self.broadcasts[len(args[0])] = BROADCAST.format(tuple(args[0].shape), tuple(args[1].shape))
        return func(*args, **(kwargs or {}))


class _WithoutNoise(TorchFunctionMode):
    """Skips dropout and makes noise constant, so that a row has the same outputs in each call."""

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(func, "__name__", "")
        result = args[0] if "dropout" in name else func(*args, **(kwargs or {}))
        return result.fill_(0.5) if name in NOISE else result


def list_norms(model: nn.Module) -> list[Any]:
    return list(filter(is_batch_or_instance_norm, model.modules()))


def _is_broadcast(first: Any = None, second: Any = None) -> bool:
    if not isinstance(first, Tensor) or not isinstance(second, Tensor) or first.ndim == second.ndim:
        return False
    joins_outputs_and_targets = first.requires_grad != second.requires_grad
    return joins_outputs_and_targets and first.shape[:1] == second.shape[:1] and first.numel() == second.numel()


def _spread_rows(batch: Any) -> list[int]:
    size = count_samples(batch)
    return sorted({row * size // TRIAL_ROWS for row in range(TRIAL_ROWS)})
