"""Errors that no rank can skip: of the process group, or after which a device runs nothing until its process ends."""

import dis
import re
from types import CodeType

import torch
import torch.distributed as dist

from byzflow.common.torch_internals import BLOCKING_COLLECTIVES

RESTART = (
    "look for a label or an index out of range in this rank's data (CUDA_LAUNCH_BLOCKING=1 shows the line), else test "
    "the device; then resume from a checkpoint"
)
MAX_CAUSES = 8
COMMUNICATING_MODULES = ("torch.distributed.", "torch.nn.parallel.", "byzflow_lightning.")


def is_group_error(error: BaseException) -> bool:
    """Return whether an error or its cause comes from a wait for other ranks, and so is no failure of this rank."""
    for _ in range(MAX_CAUSES):
        if isinstance(error, RuntimeError) and _comes_from_group(error):
            return True
        if error.__cause__ is None:
            break
        error = error.__cause__
    return False


def _comes_from_group(error: RuntimeError) -> bool:
    if isinstance(error, dist.DistError):
        return True
    if re.search(r"\bgloo/|\bGloo\b|\bNCCL\b", str(error)):  # DDP also waits in compiled code, which has no frame
        return True
    entry = error.__traceback__
    while entry is not None and entry.tb_next is not None:
        entry = entry.tb_next
    if entry is None or not str(entry.tb_frame.f_globals.get("__name__")).startswith(COMMUNICATING_MODULES):
        return False  # the user's code may wait for any future
    return is_collective_wait(entry.tb_frame.f_code, entry.tb_lasti)


def is_collective_wait(code: CodeType, offset: int) -> bool:
    """Return whether the innermost frame of a stack, at this instruction, awaits a collective operation."""
    if code.co_name in BLOCKING_COLLECTIVES:
        return True
    instructions = [instruction for instruction in dis.get_instructions(code) if instruction.offset <= offset]
    loads = [instruction for instruction in instructions if instruction.opname.startswith("LOAD")]
    if not loads or loads[-1].argval != "wait":
        return False
    call = instructions[-1]
    return call.opname == "CALL" and call.arg == 0  # `work.wait()`; Python's own waits have frames


def is_lasting_error(error: BaseException, device: torch.device) -> bool:
    """Return whether a device fails to compute one number after an error. The error's text does not tell that."""
    if not isinstance(error, RuntimeError):  # as all errors of a device are; after others, a wait might never end
        return False
    try:
        torch.ones(1, device=device).sum().item()
    except RuntimeError as next_error:
        return not isinstance(next_error, torch.cuda.OutOfMemoryError)
    return False
