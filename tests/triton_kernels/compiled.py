"""Builds each kernel with the arguments that byzflow passes, and counts instructions: `python -m` this module."""

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest import mock

import torch

from byzflow.engine.passes.with_triton import cuda
from byzflow.ranks import ClampedMean, RankMean
from byzflow.rows import Rows
from tests.triton_kernels import FOLDER

TYPE_NAMES = {torch.float16: "fp16", torch.bfloat16: "bf16", torch.float32: "fp32", torch.float64: "fp64"}
TYPE_NAMES |= {torch.int32: "i32", torch.int64: "i64"}
MAX_SHARED_BYTES = 48 << 10  # what every GPU has for a program


class SetOfAllVariants(set):
    """Stands for the checked variants: nothing runs here."""

    def __contains__(self, key):
        return True


def count_instructions(cubin):
    """Return the instructions of float64 of one thread, in loops and outside, and those that spill registers."""
    import triton

    with tempfile.TemporaryDirectory() as folder:
        (file := Path(folder, "kernel.cubin")).write_bytes(cubin)
        sass = subprocess.check_output(
            [triton.knobs.nvidia.cuobjdump.path, "-sass", file], text=True, stderr=subprocess.PIPE
        )
    lines = re.findall(r"/\*([0-9a-f]{4,})\*/\s+(?:@\S+ )?([A-Z][\w.]*)([^;]*);", sass)
    code = [(int(address, 16), name, operands) for address, name, operands in lines]
    jumps = [(int(operands.split()[-1], 16), address) for address, name, operands in code if name.startswith("BRA")]
    float64 = [address for address, name, _ in code if re.match(r"D(ADD|MUL|FMA|SETP|MNMX|MMA)|.*F64|MUFU.*64", name)]
    in_loops = sum(any(start <= address <= end for start, end in jumps) for address in float64)
    spills = sum(name.startswith(("LDL", "STL")) for _, name, _ in code)
    return {"in loops": in_loops, "outside": len(float64) - in_loops, "spills": spills}


def build_kernels(capability, dtype, n, rule=None):
    """Build the kernel of the Gram matrix for n rows, with a rule also the others. Print a line of JSON for each."""
    import triton
    from triton.backends.compiler import GPUTarget

    from byzflow.engine.passes.with_triton import cuda_kernel

    def compile_and_report_kernel(name, grid, like, *args, **constants):
        kernel, constants = getattr(cuda_kernel, name), constants | {"LIKE": triton.language.dtype(TYPE_NAMES[dtype])}
        types = [f"*{TYPE_NAMES[arg.dtype]}" if isinstance(arg, torch.Tensor) else "i32" for arg in args]
        signature = dict(zip(kernel.arg_names, types + len(constants) * ["constexpr"], strict=True))
        source = triton.compiler.ASTSource(kernel, signature, constants)
        binary = triton.compile(source, target=GPUTarget("cuda", capability, 32), options=cuda.COMPILER_OPTIONS)
        assert binary.metadata.shared <= MAX_SHARED_BYTES, binary.metadata.shared
        line = {"name": name, "sm": capability, "n": n, "columns": constants["COLUMNS"]}
        line |= {"threads": 32 * binary.metadata.num_warps} | count_instructions(binary.asm["cubin"])
        print(json.dumps(line), flush=True)

    rows, out = Rows.of(torch.ones(n, 5, dtype=dtype)), torch.empty(1, 5, dtype=dtype)
    with mock.patch.multiple(
        cuda,
        DEVICE_TYPES=("cpu",),
        status=cuda.KernelStatus(SetOfAllVariants()),
        start_kernel=compile_and_report_kernel,
    ):
        cuda.sum_inner_products([rows], n)
        if rule is not None:
            cuda.combine_rows([rows], [0], torch.ones(1, n).double().numpy(), out)
            cuda.rank_columns(rows, [0], rule(0, n), out)
        assert not cuda.status.failure, cuda.status.failure


if __name__ == "__main__":
    sys.path.append(str(FOLDER))
    build_kernels(80, torch.float32, 12, RankMean)
    build_kernels(90, torch.bfloat16, 12, ClampedMean)
    for capability in (75, 89):
        for n in (4, 8):
            build_kernels(capability, torch.float32, n)
    build_kernels(90, torch.bfloat16, cuda.MAX_SMALL_GRAM_ROWS)
