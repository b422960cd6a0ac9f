"""`byzflow.aggregate` beside ByzFL, ByzPy and plain torch: `python -m benchmarks.speed.gpu.calls [CASE ...]`.

A read is the time in which torch sums all updates. A fifth of them is tolerated.
"""

import sys
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

import byzflow
from benchmarks.speed.gpu.timing import measure_ms, parse_arguments, print_header, print_machine, print_row
from tests.operators import peers

CASES = {
    "10": (10, 60_000_000, torch.float32),
    "10-bf16": (10, 60_000_000, torch.bfloat16),
    "30": (30, 11_000_000, torch.float32),
    "100": (100, 4_000_000, torch.float32),
    "small": (15, 100_000, torch.float32),
}


def run_multi_krum(x: Tensor, f: int) -> Tensor:
    x = x.float()
    inner = x @ x.T
    distances = inner.diagonal()[:, None] + inner.diagonal() - 2 * inner
    chosen = distances.sort(1).values[:, 1 : len(x) - f - 1].sum(1).argsort()[: len(x) - f]
    return x.new_zeros(len(x)).index_fill_(0, chosen, 1 / len(chosen)) @ x


def list_rivals(x: Tensor, f: int) -> dict[str, dict[str, Callable[[], object]]]:
    """Return the other implementations of each rule."""
    byzfl = peers.import_other_library("byzfl.aggregators")
    coordinate_wise = peers.import_other_library("byzpy.aggregators.coordinate_wise")
    geometric_wise = peers.import_other_library("byzpy.aggregators.geometric_wise")
    rows, n = list(x), len(x)
    return {
        "median": {
            "ByzFL": lambda: byzfl.Median()(x),
            "ByzPy": lambda: coordinate_wise.CoordinateWiseMedian().aggregate(rows),
            "torch": lambda: x.median(0),
        },
        "trimmed_mean": {
            "ByzFL": lambda: byzfl.TrMean(f=f)(x),
            "ByzPy": lambda: coordinate_wise.CoordinateWiseTrimmedMean(f=f).aggregate(rows),
            "torch": lambda: x.sort(0).values[f : n - f].mean(0),
        },
        "multi_krum": {
            "ByzFL": lambda: byzfl.MultiKrum(f=f)(x),
            "ByzPy": lambda: geometric_wise.MultiKrum(f=f, q=n - f - 2).aggregate(rows),
            "torch": lambda: run_multi_krum(x, f),
        },
        "geometric_median": {"ByzFL": lambda: byzfl.GeometricMedian(nu=1e-6, T=10)(x)},
        "nnm | trimmed_mean": {"ByzFL": lambda: byzfl.TrMean(f=f)(byzfl.NNM(f=f)(x))},
        "auto": {},
    }


def main() -> None:
    arguments = parse_arguments(__doc__, list(CASES))
    measure = partial(measure_ms, device=arguments.device)
    print_header("updates", "rule", "ms", "reads", "fastest other", "its ms")
    for n, d, dtype in map(CASES.get, arguments.cases):
        x = torch.randn(n, max(d // arguments.shrink, 50), device=arguments.device, dtype=dtype)
        label = f"{n} x {x.shape[1]:,} {str(dtype).removeprefix('torch.')}"
        read = measure(partial(x.sum, dtype=torch.float32))
        for spec, rivals in list_rivals(x, n // 5).items():
            own = measure(partial(byzflow.aggregate, spec, list(x), f=n // 5))
            times = {}
            for name, call in rivals.items():
                try:
                    times[name] = measure(call, budget_s=0.05)
                except RuntimeError as error:  # such as a dtype that the rival lacks
                    print(f"{name} fails in {spec}: {error!s:.80}", file=sys.stderr)
            fastest = min(times, key=times.get, default="")
            print_row(label, f"`{spec}`", own, f"{own / read:.1f}", fastest, times.get(fastest, ""))
    print_machine(arguments.device)


if __name__ == "__main__":
    main()
