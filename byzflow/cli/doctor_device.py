"""`byzflow doctor --device`: the values of a GPU against those of the CPU, and its times against a copy.

The report is made to be sent to others. It names no user, host, path, or plugin of another package.
"""

import getpass
import logging
import platform
import re
import statistics
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import MISSING, replace
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor

from byzflow import __version__
from byzflow.api import aggregate
from byzflow.cli import import_runtime_part
from byzflow.cli.doctor_check import Absent, Check, WrongResult, describe_error, run_check
from byzflow.common.devices import CPU, choose_device, describe_device, list_gpus
from byzflow.common.randomness import seed_global_rngs
from byzflow.engine.passes.with_triton import cuda
from byzflow.errors import SpecError
from byzflow.layout import supports_float64
from byzflow.operators import Operator
from byzflow.parameters import list_parameters
from byzflow.registry.plugins import installed
from byzflow.registry.spec import build_operator, parse
from byzflow.testing import make_sample_extras, shape_rows

TIME_LIMIT_S = 100.0  # nothing starts later; loading torch and the last operator take the rest of two minutes
N, F = 15, 2  # one n for all, because Triton compiles a kernel for each power of two
SMALL_D, LARGE_D = 1_201, 8_000_003
NUM_ARRAYS, REPEATS, ROUNDS = 50, 5, 10
TOLERANCES = {torch.float32: 1e-4, torch.bfloat16: 2e-2, torch.float16: 3e-3, torch.float64: 1e-6}
"""The largest difference of an element, over the largest element."""
CHAINS = ("arc | caf", "nnm | trimmed_mean", "bucketing | median")
TIMED = ("mean", "median", "krum", "arc | caf", "nnm | trimmed_mean")
REQUIRED_NUMBERS = {"tau": 1.0, "threshold": 1.5, "reference_index": 3}
REQUIRED_OPERATORS = {"first": "ipm", "second": "gaussian", "attack": "min_max", "rule": "trimmed_mean"}
# By default, gas calls its rule 1,000 times.
QUICK_SETTINGS = {"gas": {"p": 8}}
MAX_NAMED_FAULTS, MAX_FAULT_LENGTH = 5, 300


def choose_gpu(name: str) -> torch.device:
    """Return the GPU of a name. Raises SpecError if this process has no such GPU."""
    device = choose_device(name)
    if device == CPU:
        gpus = ", ".join(map(str, list_gpus())) or "none: check the driver, and install a build of torch for the GPU"
        raise SpecError(f"--device checks a GPU, and {name} is the CPU here; torch {torch.__version__} finds {gpus}")
    return device


def describe_versions() -> str:
    toolkits = {"CUDA": torch.version.cuda, "ROCm": torch.version.hip}
    versions = {"byzflow": __version__, "Python": platform.python_version(), "torch": torch.__version__} | toolkits
    parts = [f"{name} {version}" for name, version in versions.items() if version]
    return ", ".join([*parts, f"{platform.system()} {platform.machine()}"])


def check_device(name: str) -> Iterator[Check]:
    """Yield the checks of a GPU, the most important first. Raises SpecError if this process has no such GPU."""
    for title, probe in _DeviceChecks(choose_gpu(name)).list_probes():
        with _hide_messages():
            check = run_check(title, probe)
        yield replace(check, detail=remove_private_data(check.detail))


def remove_private_data(text: str) -> str:
    """Return a text without paths, and without the names of this user and host. Errors of compilers hold them."""
    text = re.sub(r"""(['"])(?:[A-Za-z]:|~)?[\\/].*?\1""", r"\1PATH\1", text)
    text = re.sub(r"""(?:[A-Za-z]:\\|(?<![\w/.)])(?:-[IL]|~)?/)[^\s'",;:)]+""", "PATH", text)
    names = {platform.node(): "HOST"}
    with suppress(KeyError, OSError):  # a user without a name, as in some containers
        names[getpass.getuser()] = "USER"
    for name, placeholder in names.items():
        text = re.sub(rf"(?<![\w-]){re.escape(name)}(?![\w-])", placeholder, text) if name else text
    return text


def list_operators() -> dict[str, Callable[[], Operator]]:
    """Return a function that makes each of byzflow's own operators anew, without the state of an earlier call."""

    def build(kind: type[Operator]) -> Operator:
        values = REQUIRED_NUMBERS | {name: parse(spec, f=F) for name, spec in REQUIRED_OPERATORS.items()}
        required = [p.name for p in list_parameters(kind) if p.default in (MISSING, None) and p.name in values]
        return build_operator(kind, {name: values[name] for name in required} | QUICK_SETTINGS.get(kind.name, {}), F)

    kinds = [entry.operator for entry in installed().of_kind() if entry.package == "byzflow"]
    chains = {spec: partial(parse, spec, f=F) for spec in CHAINS}
    return {**chains, **{kind.name: partial(build, kind) for kind in kinds}}


def compare_results(actual: Tensor, expected: Tensor, device: torch.device) -> float:
    """Return the relative difference from the CPU's result. Raises WrongResult if it is more than rounding."""
    if (actual.device, actual.dtype, actual.shape) != (device, expected.dtype, expected.shape):
        raise WrongResult(f"gave {actual.dtype} {tuple(actual.shape)} on {actual.device}")
    tolerance, actual, expected = TOLERANCES[expected.dtype], actual.cpu().double(), expected.double()
    is_equal = (actual == expected) | (actual.isnan() & expected.isnan())
    if is_equal.all():
        return 0.0
    difference = float((actual - expected)[~is_equal].abs().max() / expected.nan_to_num(0, 0, 0).abs().max())
    if not difference <= tolerance:
        raise WrongResult(f"differs from the CPU by {difference:.1e}, more than {tolerance:.0e}")
    return difference


def _make_rows(d: int) -> Tensor:
    """Return (N, d) around 1. The last F rows are outliers."""
    rows = torch.randn(N, d, generator=torch.Generator().manual_seed(0)).div_(4).add_(1)
    rows[-F:] *= -3
    return rows


def _call_operator(operator: Operator, rows: Tensor, device: torch.device, has_nonfinite: bool) -> Tensor:
    rows = shape_rows(operator, rows)
    extras = make_sample_extras(operator, rows)
    extras = {
        name: value.to(rows.dtype).to(device) if isinstance(value, Tensor) else value for name, value in extras.items()
    }
    rows = rows.clone()
    if has_nonfinite:
        rows[1, 5], rows[-1, -1] = torch.nan, -torch.inf
    with seed_global_rngs(0):
        value: Tensor = operator(rows.to(device), **extras)
    return value


class _DeviceChecks:
    """The probes of one GPU, which share a time limit."""

    def __init__(self, device: torch.device) -> None:
        self.device, self.deadline = device, time.monotonic() + TIME_LIMIT_S

    def list_probes(self) -> list[tuple[str, Callable[[], str]]]:
        values = [(str(dtype).removeprefix("torch."), partial(self.compare_operators, dtype)) for dtype in TOLERANCES]
        return [
            ("versions", describe_versions),
            ("device", self.describe_hardware),
            values[0],
            ("training", self.compare_training),
            ("copy", self.describe_copy),
            *((spec, partial(self.time_aggregator, spec)) for spec in TIMED),
            (f"{NUM_ARRAYS} arrays", partial(self.time_aggregator, "arc | caf", NUM_ARRAYS)),
            *values[1:],
            ("kernels", self.describe_kernels),
        ]

    def describe_hardware(self) -> str:
        parts = [describe_device(self.device)]
        if self.device.type == "cuda":
            properties = torch.cuda.get_device_properties(self.device)
            parts += [f"sm_{properties.major}{properties.minor}", f"{properties.total_memory / 2**30:.0f} GiB"]
        self._wait_for_device()  # fails if this build of torch has no code for the GPU
        return ", ".join(parts if supports_float64(self.device) else [*parts, "no float64"])

    def compare_operators(self, dtype: torch.dtype) -> str:
        rows = _make_rows(SMALL_D).to(dtype)
        try:
            torch.empty(1, dtype=dtype, device=self.device)
        except TypeError:
            raise Absent(f"{self.device.type} has no such dtype") from None
        operators, differences, faults = list_operators(), [], []
        for name, build in operators.items():
            if time.monotonic() > self.deadline:
                break
            try:
                differences.append(max(self._compare_operator(build, rows, flag) for flag in (False, True)))
            except Exception as error:
                faults.append(f"{name}: {describe_error(error)[:MAX_FAULT_LENGTH]}")
        if faults:
            count = f"{len(faults)} of {len(faults) + len(differences)} operators fail"
            raise WrongResult("; ".join([count, *faults[:MAX_NAMED_FAULTS]]))
        if len(differences) < len(operators):
            raise Absent(f"{len(differences)} of {len(operators)} operators agree, then the time was up")
        return f"{len(operators)} operators agree with the CPU to {max(differences):.0e}, also with NaN and Inf"

    def _compare_operator(self, build: Callable[[], Operator], rows: Tensor, has_nonfinite: bool) -> float:
        expected, actual = (_call_operator(build(), rows, device, has_nonfinite) for device in (CPU, self.device))
        return compare_results(actual, expected, self.device)

    def compare_training(self) -> str:
        self._check_deadline()
        train = import_runtime_part("doctor").train
        expected = train(CPU, ROUNDS)
        if not expected.any():
            raise WrongResult("the weights do not change on the CPU")
        difference = compare_results(train(self.device, ROUNDS), expected, self.device)
        return f"{ROUNDS} rounds under attack agree with the CPU to {difference:.0e}"

    @cached_property
    def _large_rows(self) -> Tensor:
        return _make_rows(LARGE_D)

    @cached_property
    def _copy_seconds(self) -> float:
        source = self._large_rows.to(self.device)
        return self._measure_seconds(partial(torch.empty_like(source).copy_, source))

    def describe_copy(self) -> str:
        self._check_deadline()
        with _skip_without_memory():
            size, seconds = self._large_rows.nbytes, self._copy_seconds
        return f"{1e3 * seconds:.2f} ms for {N} rows of {LARGE_D:,} float32, {size / seconds / 1e9:.1f} GB/s"

    def time_aggregator(self, spec: str, num_arrays: int = 0) -> str:
        self._check_deadline()
        with _skip_without_memory():
            copy_seconds, rows = self._copy_seconds, self._large_rows.to(self.device)
            updates = [[part.clone() for part in row.tensor_split(num_arrays)] for row in rows] if num_arrays else rows
            call = partial(aggregate, spec, updates, F, buffer_names=() if num_arrays else None)
            actual = torch.cat(call()) if num_arrays else call()
            difference = compare_results(actual, aggregate(spec, self._large_rows, F), self.device)
            seconds = self._measure_seconds(call)
        prefix = f"{spec}: " if num_arrays else ""
        return f"{prefix}{1e3 * seconds:.2f} ms, {seconds / copy_seconds:.1f} copies; agrees to {difference:.0e}"

    def describe_kernels(self) -> str:
        description = cuda.describe_device_kernels(self.device)
        variants: Any = cuda.status.checked
        counts = Counter(name for name, *_ in variants)
        passed = ", ".join(f"{name} in {count} variants" for name, count in sorted(counts.items()))
        description += f"; these agree with torch: {passed}" if passed else ""
        if cuda.status.failure:
            raise WrongResult(description)
        if not passed:
            raise Absent(description)
        return description

    def _measure_seconds(self, call: Callable[[], Any]) -> float:
        """Return the median time of a call until the device has finished. The first call does not count."""
        seconds: list[float] = []
        while len(seconds) < 2 or (len(seconds) <= REPEATS and sum(seconds) < 2):
            self._wait_for_device()
            start = time.perf_counter()
            call()
            self._wait_for_device()
            seconds.append(time.perf_counter() - start)
        return statistics.median(seconds[1:])

    def _wait_for_device(self) -> None:
        torch.ones(1, device=self.device).item()  # it is queued after all earlier work, on each kind of GPU

    def _check_deadline(self) -> None:
        if time.monotonic() > self.deadline:
            raise Absent("not checked: the time was up")


@contextmanager
def _hide_messages() -> Iterator[None]:
    """Hide warnings and logs, which would show paths. The report has the reason for which a kernel is not used."""
    level = logging.root.manager.disable
    logging.disable(logging.ERROR)
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        logging.disable(level)


@contextmanager
def _skip_without_memory() -> Iterator[None]:
    try:
        yield
    except torch.cuda.OutOfMemoryError:
        raise Absent("not checked: it needs about 2 GB of free memory on the GPU") from None
