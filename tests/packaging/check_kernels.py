"""Checks the kernels of the byzflow that is installed: `python tests/packaging/check_kernels.py`.

It fails if a family of this architecture is missing, or if one that this processor can run differs from torch.
"""

import os
import sys

import torch

import byzflow
from byzflow.engine.passes.with_c import kernels

AGGREGATORS = (
    "mean",
    "median",
    "geometric_median",
    "nnm(f=2) | trimmed_mean(f=2)",
    "arc(f=2) | caf(f=2)",
    "clamped_mean(f=2)",
    "screened_mean(f=2)",
    "screened_gossip(f=2)",
)
TOLERANCES = {torch.float64: 1e-6, torch.float32: 1e-4, torch.float16: 1e-2, torch.bfloat16: 5e-2}


def aggregate_with_kernels(family: str) -> list[torch.Tensor]:
    """Return the aggregates of the same rows, for each aggregator and type."""
    os.environ[kernels.KERNELS_ENV_VAR] = family
    kernels.load_library.cache_clear()
    assert kernels.get_kernel_family() == family
    rows = torch.randn(11, 1001, generator=torch.Generator().manual_seed(0))
    rows[-1, :3] = 8  # so that values are clipped
    return [byzflow.aggregate(spec, rows.to(dtype)) for spec in AGGREGATORS for dtype in TOLERANCES]


def main() -> None:
    runnable = kernels.list_kernel_families()
    families = kernels.X86_FAMILIES if runnable[0] in kernels.X86_FAMILIES else runnable
    if missing := [family for family in families if not (kernels.FOLDER / f"_kernels_{family}.so").exists()]:
        sys.exit(f"{kernels.FOLDER} has no kernels for {', '.join(missing)}")
    expected = aggregate_with_kernels("torch")
    for family in runnable:
        for actual, reference in zip(aggregate_with_kernels(family), expected, strict=True):
            torch.testing.assert_close(actual, reference, rtol=0, atol=TOLERANCES[reference.dtype])
        print(f"{kernels.FOLDER}: {family} agrees with torch")


if __name__ == "__main__":
    main()
