"""Short trainings on the ranks that `tests.lightning.ranks` starts, and how their replicas compare."""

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
from tests.second_device import SIMULATED_DEVICE

QUIET_OPTIONS = {
    "logger": False,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
}


def get_rank() -> int:
    return dist.get_rank()


def get_world_size() -> int:
    return dist.get_world_size()


def get_rank_device() -> str:
    """The device of the ranks: the CPU with gloo, else the second one."""
    return SIMULATED_DEVICE if dist.is_initialized() and dist.get_backend() != "gloo" else "cpu"


def make_accelerator() -> Any:
    return "cpu" if get_rank_device() == "cpu" else import_module("tests.second_device.lightning").SecondAccelerator()


def make_shared_folder() -> str:
    """A new folder for all ranks, within the test's temporary folder, where they run."""
    paths = [tempfile.mkdtemp(prefix="shared-", dir=os.getcwd()) if get_rank() == 0 else ""]
    dist.broadcast_object_list(paths, 0)
    return paths[0]


def disable_local_links() -> Any:
    """Let small messages go as between several machines."""
    return mock.patch.multiple(local_links, MAX_RANKS=0, _LINKS=WeakKeyDictionary())


def make_float16_options() -> dict[str, Any]:
    return {"plugins": MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler(get_rank_device(), init_scale=1024.0))}


def fit_on_ranks(
    module: pl.LightningModule,
    ddp: dict[str, Any],
    options: dict[str, Any],
    *callbacks: pl.Callback,
    ckpt_path: Any = None,
) -> pl.Trainer:
    trainer = pl.Trainer(
        **{
            "accelerator": make_accelerator(),
            "devices": get_world_size(),
            "strategy": DDPStrategy(process_group_backend=dist.get_backend(), **ddp),
            "callbacks": list(callbacks),
            "max_epochs": 1,
            **QUIET_OPTIONS,
            **options,
        }
    )
    trainer.fit(module, ckpt_path=ckpt_path)
    return trainer


def build_seeded(make: Callable[[], pl.LightningModule]) -> pl.LightningModule:
    torch.manual_seed(3)
    return make()


def flatten_parameters(module: torch.nn.Module) -> torch.Tensor:
    return torch.cat([p.detach().flatten() for p in module.parameters()])


def is_equal_on_all_ranks(*tensors: torch.Tensor) -> bool:
    """Whether all replicas are the same to the last bit."""
    digest = hashlib.sha256(b"".join(t.detach().numpy().tobytes() for t in tensors)).digest()
    own_digest = torch.frombuffer(bytearray(digest), dtype=torch.uint8)
    digests = [torch.empty_like(own_digest) for _ in range(get_world_size())]
    dist.all_gather(digests, own_digest)
    return all(torch.equal(other_digest, own_digest) for other_digest in digests)
