"""A simulated device whose kernels round at random or compute wrongly. It acts below the model and below autograd."""

import random
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

aten = torch.ops.aten
PRODUCTS = {aten.mm, aten.addmm, aten.bmm}
CONVOLUTIONS = {aten.convolution, aten.convolution_backward}
NORMS = {aten.native_batch_norm, aten.native_layer_norm}
NORMS |= {aten.native_batch_norm_backward, aten.native_layer_norm_backward}
ATTENTION = {aten._scaled_dot_product_flash_attention_for_cpu, aten._softmax, aten._safe_softmax}
ROUNDED = PRODUCTS | CONVOLUTIONS | NORMS | ATTENTION


def flip_mantissa_bit(values: Tensor, draw: random.Random) -> None:
    values.view(torch.int32)[draw.randrange(len(values))] ^= 1 << 20


def flip_exponent_bit(values: Tensor, draw: random.Random) -> None:
    values.view(torch.int32)[draw.randrange(len(values))] ^= 1 << 25


def scale_lane(values: Tensor, draw: random.Random) -> None:
    values[::32] *= 1.01


def negate_lane(values: Tensor, draw: random.Random) -> None:
    values[::32] *= -1


def zero_run(values: Tensor, draw: random.Random) -> None:
    values[draw.randrange(len(values) - 32) :][:32] = 0


def write_nan(values: Tensor, draw: random.Random) -> None:
    values[draw.randrange(len(values))] = torch.nan


def enlarge_lane(values: Tensor, draw: random.Random) -> None:
    values[::32] *= 1.1


def enlarge_all(values: Tensor, draw: random.Random) -> None:
    values *= 1.1


def negate_run(values: Tensor, draw: random.Random) -> None:
    values[:1024] *= -1


def flip_last_bit(values: Tensor, draw: random.Random) -> None:
    values.view(torch.uint8)[draw.randrange(len(values)) * values.itemsize] ^= 1


class Fault(NamedTuple):
    operators: set[Any]
    is_backward: bool
    change: Callable[[Tensor, random.Random], None]
    share: float = 1.0  # of those operations
    min_size: int = 64  # of a result that it hits


FAULTS = {
    "products, forward: every 32nd value 1% off": Fault(PRODUCTS, False, scale_lane),
    "products, backward: a mantissa bit": Fault(PRODUCTS, True, flip_mantissa_bit),
    "convolutions, forward: 32 zeros": Fault(CONVOLUTIONS, False, zero_run),
    "convolutions, backward: every 32nd sign": Fault(CONVOLUTIONS, True, negate_lane),
    "normalizations, forward: every 32nd value 1% off": Fault(NORMS, False, scale_lane),
    "normalizations, backward: 32 zeros": Fault(NORMS, True, zero_run),
    "5% of products, forward: a mantissa bit": Fault(PRODUCTS, False, flip_mantissa_bit, 0.05),
    "1% of products, backward: an exponent bit": Fault(PRODUCTS, True, flip_exponent_bit, 0.01),
    "5% of convolutions, backward: 32 zeros": Fault(CONVOLUTIONS, True, zero_run, 0.05),
    "5% of normalizations, forward: an exponent bit": Fault(NORMS, False, flip_exponent_bit, 0.05),
}

FAULTS_OF_ANY_DTYPE = {
    "products, forward: every 32nd value 1% off": Fault(PRODUCTS, False, scale_lane),
    "products, forward: every 32nd value 10% off": Fault(PRODUCTS, False, enlarge_lane),
    "products, forward: 1,024 signs": Fault(PRODUCTS, False, negate_run),
    "products, forward: the last bit of a random value": Fault(PRODUCTS, False, flip_last_bit),
    "products, backward: all values 10% off": Fault(PRODUCTS, True, enlarge_all),
    "products, backward: 32 zeros": Fault(PRODUCTS, True, zero_run),
    "products, backward: the last bit of a random value": Fault(PRODUCTS, True, flip_last_bit),
    "normalizations, backward: 32 zeros": Fault(NORMS, True, zero_run),
    "attention, forward: every 32nd value 1% off": Fault(ATTENTION, False, scale_lane),
    "attention, backward: 1,024 signs": Fault(
        {aten._scaled_dot_product_flash_attention_for_cpu_backward}, True, negate_run
    ),
    "GELU, forward: every 32nd value 1% off": Fault({aten.gelu}, False, scale_lane),
}


class Device(TorchDispatchMode):
    """Within `with device:`, results get `fault` while it is set.

    With `rounds`, each value of a product, convolution, normalization or attention gets a random error of one last bit.
    """

    def __init__(self, seed: int, rounds: bool = False, fault: Fault | None = None) -> None:
        super().__init__()
        self.fault = fault
        self._rounds = rounds
        self._draw = random.Random(seed)
        self._generator = torch.Generator().manual_seed(seed)

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if operator.overloadpacket in PRODUCTS and args[0].itemsize == 2:  # as tensor cores do; many CPUs are slow
            result = operator(*(tensor.float() for tensor in args), **(kwargs or {})).to(args[0].dtype)
        else:
            result = operator(*args, **(kwargs or {}))
        if operator.overloadpacket in ROUNDED or (self.fault and operator.overloadpacket in self.fault.operators):
            first = next((part for part in result if part is not None), None) if isinstance(result, tuple) else result
            if first is not None:
                self._change_result(operator.overloadpacket, first)
        return result

    def _change_result(self, operator: Any, result: Tensor) -> None:
        if self._rounds:
            noise = torch.randn(result.shape, generator=self._generator).to(result.device)
            result.copy_(torch.addcmul(result, result, noise, value=torch.finfo(result.dtype).eps))
        fault = self.fault
        is_backward = torch._C._current_autograd_node() is not None
        if fault is None or operator not in fault.operators or is_backward != fault.is_backward:
            return
        if result.numel() >= fault.min_size and self._draw.random() < fault.share:
            fault.change(result.as_strided([result.numel()], [1]), self._draw)


class SplitConvolution(TorchDispatchMode):
    """Another correct algorithm, as cudnn.benchmark may choose: it adds up two halves of the input channels."""

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if operator is not aten.convolution.default or args[0].shape[1] == 1:
            return operator(*args, **(kwargs or {}))
        pictures, weight, bias, *options = args
        first, second = zip(pictures.chunk(2, 1), weight.chunk(2, 1), strict=True)
        return operator(*first, bias, *options) + operator(*second, None, *options)
