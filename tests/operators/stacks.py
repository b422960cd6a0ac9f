"""Calls of `run_stack` on problems that are given as one tensor."""

from typing import Any

import torch
from torch import Tensor

from byzflow.engine.run.stack import StackResult, Vectors, run_stack
from byzflow.operators import Operator


def run_problems(operator: Operator, x: Tensor, **extras: Any) -> StackResult:
    """Run an operator on each problem of x, (problems, n, d)."""
    indices = torch.arange(x.shape[0] * x.shape[1], device="cpu").view(x.shape[:2])
    return run_stack(operator, Vectors(x.flatten(0, 1).contiguous().unbind()), indices, **extras)
