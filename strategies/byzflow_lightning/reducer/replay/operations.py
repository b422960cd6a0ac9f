"""Watch the operations of a replay below autograd: summarize their inputs and results, and undo their writes.

Only continuous operations are summarized. After ReLU's backward pass, pooling or top-k, the last bit of an input can
change a whole value, so there a difference would prove nothing.
"""

import math
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, partial
from hashlib import blake2b
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor, nn

from byzflow.common import torch_internals
from byzflow_lightning.reducer.replay.inputs import sort_dims_by_memory, undo_expansion
from byzflow_lightning.reducer.replay.side_effects import NotReplayable, refuse_collective

SKETCH_SIZE = 64  # random sums of a tensor; their norm estimates the tensor's, also for a difference
CHUNK_SIZE = 1 << 18  # elements that are summed at a time on a CPU, which bounds the extra memory
GPU_CHUNK_SIZE = 1 << 21
WEIGHTS_SEED = 0x5EED_CA57  # no usual one: a layer that is initialized with it would resemble the weights
# With fewer values, the sensitivity to rounding cannot be measured.
MIN_RESULT_SIZE = 8
MASKED_SCORE = -9999.0  # values below it mask an attention score, and would hide all others
TF32_EPS = 2.0**-10
MIN_PERTURBATION = 2e-6  # it must survive the rounding of float32
PRODUCTS = re.compile(r"(add|badd)?b?mm|(add)?mv|convolution|scaled_dot_product_\w+")
NORMS = re.compile(r"\w*(batch|layer|group|rms)_norm\w*|(log_|safe_)?softmax")
MINOR_OPERATIONS = re.compile(
    r"add|sub|mul|div|pow|r?sqrt|exp|gelu|silu|tanh|sigmoid|relu|sum|mean|var(_mean)?|linalg_vector_norm"
    r"|embedding(_dense)?|(adaptive_)?avg_pool\dd"
)
ATOMIC_SUMS = re.compile(r"convolution|attention|embedding|pool")  # a GPU's kernel may add in another order each time
# Kernels leave these partly uninitialized. What they read of them follows from their other arguments.
IGNORED_ARGUMENTS = {"philox_seed", "philox_offset", "logsumexp", "reserve", "reserveSpace"}
INTEGER_DTYPES = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class Operation(NamedTuple):
    """One compared operation. `place` stays equal between replays, and `key` also covers shapes and constants."""

    layer: str
    name: str
    is_backward: bool
    place: int
    key: int
    input_count: int
    dtypes: list[torch.dtype]  # of its inputs, then of its results
    sizes: list[int]
    eps: float
    is_product: bool


class _Kind:
    """What a replay must know of an operator of torch."""

    def __init__(self, operator: Any) -> None:
        name, self.argument_names, self.written_names = torch_internals.read_operator_schema(operator)
        self.name = name.strip("_")
        stem, is_backward = re.subn(r"_backward(_data)?$", "", self.name)
        self.is_product = PRODUCTS.fullmatch(stem) is not None
        self.is_minor = MINOR_OPERATIONS.fullmatch(stem) is not None
        is_known = self.is_product or self.is_minor or NORMS.fullmatch(stem) is not None
        if "batch_norm" in name:  # it does not declare these writes
            self.written_names = [*self.written_names, "running_mean", "running_var"]
        self.is_compared = is_known and operator.namespace == "aten" and "out" not in self.written_names
        self.is_view = operator.is_view
        self.is_collective = "c10d" in operator.namespace
        self.is_random = torch.Tag.nondeterministic_seeded in operator.tags
        self.has_masks = "softmax" in name or "attention" in name
        # Further results are statistics or workspaces, which a kernel need not fill.
        self.result_count = 3 if is_backward else 1


_classify = cache(_Kind)


class OperationTrace(torch_internals.DispatchMode):  # type: ignore[no-untyped-call]
    """Records the operations within `with trace:`. At its end, all tensors that existed before have their old values.

    Minor operations, such as sums and activations, take more time to summarize than to run. They need `compares_all`.
    With `measures_sensitivity`, each operation runs a second time, on inputs with random rounding errors.

    Attributes
    ----------
    operations : the compared operations, in their order.
    sketches : one for each input and result of these.
    sensitivities : one for each of their results: its change, divided by the relative change of the inputs.
    has_attention_dropout : whether an attention was not compared, because its dropout depends on the kernel.
    """

    def __init__(
        self, device: torch.device, parameter_ids: set[int], compares_all: bool, measures_sensitivity: bool
    ) -> None:
        super().__init__()
        self.operations: list[Operation] = []
        self.sketches: list[Tensor] = []
        self.sensitivities: list[Tensor] = []
        self.has_attention_dropout = False
        self.is_backward = False
        self._device = device
        self._parameter_ids = parameter_ids
        self._compares_all = compares_all
        self._measures_sensitivity = measures_sensitivity
        self._layers: list[str] = []  # whose `forward` runs
        self._last_layer = ""
        self._layers_by_node: dict[int, str] = {}
        self._counts: Counter[tuple[str, str]] = Counter()
        self._new_storages: WeakSet[Any] = WeakSet()
        self._known_sketches: WeakKeyDictionary[Any, dict[Any, Tensor]] = WeakKeyDictionary()  # by storage
        self._old_values: list[tuple[Tensor, Tensor]] = []

    def begin_call(self, name: str, module: nn.Module, inputs: list[Tensor]) -> None:
        """Prepare for a call of an isolated module, which may change its inputs. Hooks tell the layers' names."""
        self.is_backward = False
        self._layers = []
        self._last_layer = name
        self._new_storages.update(tensor.untyped_storage() for tensor in inputs)
        for path, layer in module.named_modules(prefix=name):
            layer.register_forward_pre_hook(partial(self._enter_layer, torch_internals.remove_compiled_names(path)))
            layer.register_forward_hook(self._leave_layer, always_call=True)

    def _enter_layer(self, name: str, *_: Any) -> None:
        self._layers.append(name)

    def _leave_layer(self, layer: nn.Module, args: Any, output: Any) -> None:
        del self._layers[-1:]
        for tensor in filter(_is_dense, _iter_tensors(output)):
            may_underflow = tensor.dtype == torch.float16 and tensor.requires_grad
            if may_underflow and tensor.untyped_storage() in self._new_storages:  # else the training would get the hook
                tensor.register_hook(_normalize_gradient)  # type: ignore[no-untyped-call]

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)
        with torch.no_grad():
            while self._old_values:
                tensor, value = self._old_values.pop()
                tensor.data.copy_(value)
        self._known_sketches.clear()

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kind = _classify(operator)
        kwargs = kwargs or {}
        if self.is_backward and torch.is_grad_enabled() and not self._parameter_ids.isdisjoint(map(id, args)):
            raise NotReplayable("an activation checkpoint uses a parameter that is no attribute of a module")
        if kind.is_view:
            return operator(*args, **kwargs)
        if kind.is_collective:
            refuse_collective()
        if kind.is_random:
            args = tuple(map(_drop_generator, args))
            kwargs = {name: _drop_generator(value) for name, value in kwargs.items()}
        is_wanted = kind.is_compared and (self._compares_all or not kind.is_minor)
        if not (is_wanted or kind.written_names):
            result = operator(*args, **kwargs)
            self._note_new_tensors(result, args[0] if args else None)
            return result
        arguments = dict(zip(kind.argument_names, args, strict=False)) | kwargs
        written = [tensor for name in kind.written_names for tensor in _iter_tensors(arguments.get(name))]
        for tensor in written:
            self._save_old_value(operator, tensor)
        arguments = {name: value for name, value in arguments.items() if name not in IGNORED_ARGUMENTS}
        inputs = [value for value in arguments.values() if isinstance(value, Tensor)]
        is_compared = is_wanted and all(_is_dense(x) and not (x.is_complex() or x.is_meta) for x in inputs)
        self.has_attention_dropout |= bool(arguments.get("dropout_p"))
        if arguments.get("dropout_p") or arguments.get("rounding_mode"):
            is_compared = False
        if is_compared:
            sketches = [self._sketch_input(tensor, kind.has_masks) for tensor in inputs]
            eps = _find_rounding_error(inputs, kind)
            perturbed = self._run_perturbed(operator, kind, args, kwargs, eps) if self._measures_sensitivity else None
        result = operator(*args, **kwargs)
        for tensor in written:
            self._known_sketches.pop(tensor.untyped_storage(), None)
        if not written or "batch_norm" in kind.name:  # else it returns a written tensor
            self._note_new_tensors(result, args[0] if args else None)
        if is_compared:
            results = _select_results(result, kind, arguments)
            sketches += map(self._sketch_tensor, results.values())
            sensitivities = self._measure_changes(results, perturbed, eps) if self._measures_sensitivity else []
            if results:  # only now: the three lists must fit each other also after an error
                self._add_operation(kind, arguments, inputs, list(results.values()), eps)
                self.sketches += sketches
                self.sensitivities += sensitivities
        return result

    def _save_old_value(self, operator: Any, tensor: Tensor) -> None:
        if _is_dense(tensor) and tensor.untyped_storage() in self._new_storages:
            return
        if not _is_dense(tensor) or torch.Tag.inplace_view in operator.tags:
            raise NotReplayable(f"it applies {operator} to a tensor that it keeps")
        self._old_values.append((tensor, tensor.clone()))

    def _note_new_tensors(self, result: Any, first_input: Any) -> None:
        """A few operations return a view of their first input, and do not declare it."""
        has_storage = isinstance(first_input, Tensor) and _is_dense(first_input)
        old_storage = first_input.untyped_storage() if has_storage else None
        for tensor in _iter_tensors(result):
            if _is_dense(tensor) and tensor.untyped_storage() is not old_storage:
                self._new_storages.add(tensor.untyped_storage())

    def _sketch_input(self, tensor: Tensor, has_masks: bool) -> Tensor:
        tensor = undo_expansion(tensor)
        if has_masks and tensor.is_floating_point():
            tensor = _remove_masks(tensor)
        return self._sketch_tensor(tensor)

    def _sketch_tensor(self, tensor: Tensor) -> Tensor:
        """Sketch the same memory only once, also if it is read as another view."""
        if not tensor.is_contiguous():
            tensor = tensor.permute(sort_dims_by_memory(tensor))
        form = tensor.numel() if tensor.is_contiguous() else (tensor.shape, tensor.stride())
        key = (tensor.storage_offset(), tensor.dtype, form)
        known = self._known_sketches.setdefault(tensor.untyped_storage(), {})
        if key not in known:
            known[key] = sketch_tensor(tensor, self._device)
        return known[key]

    def _add_operation(
        self, kind: _Kind, arguments: dict[str, Any], inputs: list[Tensor], results: list[Tensor], eps: float
    ) -> None:
        layer = self._find_layer()
        self._counts[layer, kind.name] += 1
        place = f"{layer} {kind.name} {self._counts[layer, kind.name]}"
        tensors = [*inputs, *results]
        constants = [value for value in arguments.values() if not isinstance(value, Tensor)]
        forms = [(*tensor.shape, tensor.dtype, tensor.stride()) for tensor in tensors]
        operation = Operation(
            layer=layer,
            name=kind.name,
            is_backward=self.is_backward and not self._layers,
            place=hash(place) >> 8,
            key=_hash_text(f"{place} {constants} {forms}"),
            input_count=len(inputs),
            dtypes=[tensor.dtype for tensor in tensors],
            sizes=[tensor.numel() for tensor in tensors],
            eps=eps,
            is_product=kind.is_product,
        )
        self.operations.append(operation)

    def _find_layer(self) -> str:
        if self._layers:
            self._last_layer = self._layers[-1]
            self._layers_by_node[torch_internals.get_last_node_number()] = self._last_layer
        elif self.is_backward:
            node_number = torch_internals.get_running_node_number()
            self._last_layer = self._layers_by_node.get(node_number, self._last_layer)
        return self._last_layer

    def _run_perturbed(self, operator: Any, kind: _Kind, args: Any, kwargs: Any, eps: float) -> Any:
        """Return the result for copies of the inputs with noise, or None if the kernel refuses their layout."""
        perturb = partial(_perturb_value, size=max(eps, MIN_PERTURBATION), has_masks=kind.has_masks)
        gpus = [] if self._device.type == "cpu" else [self._device]
        with torch.random.fork_rng(gpus, device_type=self._device.type if gpus else "cuda"), suppress(RuntimeError):
            keywords = {name: perturb(name, value) for name, value in kwargs.items()}
            return operator(*map(perturb, kind.argument_names, args), **keywords)
        return None

    def _measure_changes(self, results: dict[int, Tensor], perturbed: Any, eps: float) -> list[Tensor]:
        if perturbed is None:
            return [torch.full((), math.inf, device=self._device, dtype=torch.float32)] * len(results)
        others = perturbed if isinstance(perturbed, tuple) else (perturbed,)
        changes = [torch.dist(others[index].float(), tensor.float()) for index, tensor in results.items()]
        return [change.to(self._device) / max(eps, MIN_PERTURBATION) for change in changes]


def _normalize_gradient(gradient: Tensor | None) -> Tensor | None:
    """Keep a gradient within the range of float16. No single loss scale would suit all models and layers."""
    if gradient is None or not gradient.numel():
        return None
    limits = torch.finfo(torch.float16)
    return gradient / gradient.abs().max().clamp(min=limits.tiny * limits.eps)


def _perturb_value(name: str, value: Any, size: float, has_masks: bool) -> Any:
    """Errors of earlier sums are not smaller in small values. So the noise also follows the tensor's typical value."""
    if not isinstance(value, Tensor) or name in IGNORED_ARGUMENTS:
        return value
    shape = value.shape
    value = undo_expansion(value)
    if not (value.is_floating_point() and value.numel()):
        return value.clone().expand(shape)
    values = (_remove_masks(value) if has_masks else value).float()
    squares = values.square()
    noise = squares.add_(squares.mean()).div_(2).sqrt_().mul_(torch.randn_like(values))
    return torch.add(value, noise, alpha=size).to(value.dtype).expand(shape)


def _remove_masks(tensor: Tensor) -> Tensor:
    return torch.threshold(tensor, MASKED_SCORE, -1.0)


def _find_rounding_error(inputs: list[Tensor], kind: _Kind) -> float:
    """Return the relative size of the last bit with which a kernel may compute."""
    dtypes = [torch.float32, *(tensor.dtype for tensor in inputs if tensor.is_floating_point())]
    eps = max(torch.finfo(dtype).eps for dtype in dtypes)
    if not kind.is_product:
        return eps
    try:
        precision = torch.get_float32_matmul_precision()
    except RuntimeError:  # the program has set it for one backend
        precision = "medium"
    if precision == "medium":
        return max(eps, torch.finfo(torch.bfloat16).eps)
    is_gpu_kernel = "mm" not in kind.name and not inputs[0].is_cpu  # convolutions and attention use TF32 by default
    if precision == "high" or is_gpu_kernel:
        return max(eps, TF32_EPS)
    return eps


def _select_results(result: Any, kind: _Kind, arguments: dict[str, Any]) -> dict[int, Tensor]:
    results = result[: kind.result_count] if isinstance(result, tuple) else (result,)
    is_wanted = arguments.get("output_mask") or arguments.get("grad_input_mask") or [True] * len(results)
    selected = {}
    for index, tensor in enumerate(results):
        if tensor is None or not is_wanted[index]:
            continue
        if _is_dense(tensor) and tensor.is_floating_point() and tensor.numel() >= MIN_RESULT_SIZE:
            selected[index] = tensor
    return selected


def sketch_tensor(tensor: Tensor, device: torch.device) -> Tensor:
    """Return 2 x SKETCH_SIZE words of int32 on a device.

    The first row holds float32 sums of the values with fixed random weights. The second one has sums of their bits,
    which show the changes that the first row rounds away.
    """
    weights = _make_weights(tensor.device)
    values = tensor.reshape(-1)
    integer = INTEGER_DTYPES[tensor.itemsize]
    sketch = checksum = None
    for chunk in torch.split(values, len(weights)) if values.numel() > weights.numel() else (values,):
        if chunk.numel() % SKETCH_SIZE:
            chunk = torch.constant_pad_nd(chunk, (0, -chunk.numel() % SKETCH_SIZE))
        products = chunk * weights[: chunk.numel()]
        sums = products.view(-1, SKETCH_SIZE).sum(0, dtype=torch.float32)
        sketch = sums if sketch is None else sketch.roll(1).add_(sums)  # the chunks have the same weights
        bits = chunk.view(integer).view(-1, SKETCH_SIZE).sum(0, dtype=integer)
        checksum = bits if checksum is None else checksum.add_(bits)
    assert sketch is not None
    assert checksum is not None
    return torch.stack([sketch.view(torch.int32), checksum.int()]).to(device)


@cache
def _make_weights(device: torch.device) -> Tensor:
    """Return random signs of slightly different sizes, so that two equal errors never cancel."""
    size = CHUNK_SIZE if device.type == "cpu" else GPU_CHUNK_SIZE
    generator = torch.Generator("cpu").manual_seed(WEIGHTS_SEED)
    uniform = torch.rand(size, generator=generator, dtype=torch.float32, device="cpu").sub_(0.5)
    return uniform.add_(uniform.sign(), alpha=0.75).to(device)


def _is_dense(tensor: Tensor) -> bool:
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
    return is_plain and not tensor.is_nested


def _iter_tensors(value: Any) -> Iterator[Tensor]:
    for item in value if isinstance(value, list | tuple) else (value,):
        if isinstance(item, Tensor):
            yield item


def _drop_generator(value: Any) -> Any:
    return None if isinstance(value, torch.Generator) else value


def _hash_text(text: str) -> int:
    """Python's own hash differs between processes."""
    return int.from_bytes(blake2b(text.encode(errors="replace"), digest_size=7).digest())
