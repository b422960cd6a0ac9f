"""Short trainings on the ranks that `tests.lightning.ranks` starts, and how their replicas compare."""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Callable
from importlib import import_module
from typing import Any
from unittest import mock
from weakref import WeakKeyDictionary

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.strategies import DDPStrategy

from byzflow_lightning.reducer.host import local_links
from tests.second_device import NAME

QUIET = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}


def rank() -> int:
    return dist.get_rank()


def world() -> int:
    return dist.get_world_size()


def device() -> str:
    """The device of the ranks: the CPU with gloo, else the second one."""
    return NAME if dist.is_initialized() and dist.get_backend() != "gloo" else "cpu"


def accelerator() -> Any:
    return "cpu" if device() == "cpu" else import_module("tests.second_device.lightning").SecondAccelerator()


def shared_folder() -> str:
    """A new folder for all ranks, within the test's temporary folder, where they run."""
    made = [tempfile.mkdtemp(prefix="shared-", dir=os.getcwd()) if rank() == 0 else ""]
    dist.broadcast_object_list(made, 0)
    return made[0]


def without_local_links() -> Any:
    """Let small messages go as between several machines."""
    return mock.patch.multiple(local_links, MAX_RANKS=0, _LINKS=WeakKeyDictionary())


def half() -> dict[str, Any]:
    return {"plugins": MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler(device(), init_scale=1024.0))}


def fit(
    module: pl.LightningModule,
    ddp: dict[str, Any],
    options: dict[str, Any],
    *callbacks: pl.Callback,
    ckpt_path: Any = None,
) -> pl.Trainer:
    trainer = pl.Trainer(
        **{
            "accelerator": accelerator(),
            "devices": world(),
            "strategy": DDPStrategy(process_group_backend=dist.get_backend(), **ddp),
            "callbacks": list(callbacks),
            "max_epochs": 1,
            **QUIET,
            **options,
        }
    )
    trainer.fit(module, ckpt_path=ckpt_path)
    return trainer


def fresh(make: Callable[[], pl.LightningModule]) -> pl.LightningModule:
    torch.manual_seed(3)
    return make()


def flat(module: torch.nn.Module) -> torch.Tensor:
    return torch.cat([p.detach().flatten() for p in module.parameters()])


def identical(*tensors: torch.Tensor) -> bool:
    """Whether all replicas are the same to the last bit."""
    digest = hashlib.sha256(b"".join(t.detach().numpy().tobytes() for t in tensors)).digest()
    mine = torch.frombuffer(bytearray(digest), dtype=torch.uint8)
    everyone = [torch.empty_like(mine) for _ in range(world())]
    dist.all_gather(everyone, mine)
    return all(torch.equal(each, mine) for each in everyone)
