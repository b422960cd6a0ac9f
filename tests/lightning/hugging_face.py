"""Run by every rank: examples/hugging_face with each fault, see `tests.lightning.ranks`."""

import json
import logging
import sys
import warnings
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2] / "examples" / "hugging_face"))
import torch
import torch.distributed as dist
import with_accelerate
import with_trainer
from accelerate import Accelerator

from byzflow_lightning import RobustReducer
from tests.lightning.ddp_scenarios import capture_log_lines
from tests.lightning.rank_training import get_rank, make_shared_folder

STEPS = 40


def train_with_accelerate(robust: bool) -> torch.Tensor:
    """Return the weights of all ranks after the manual's lines, which attach the reducer and never call `reduce`."""
    torch.manual_seed(0)
    accelerator, model = Accelerator(), torch.nn.Linear(4, 2)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    if robust:
        reducer = RobustReducer("mean")
        reducer.attach(model)
    torch.manual_seed(get_rank())
    for _ in range(5):
        optimizer.zero_grad()
        accelerator.backward(model(torch.randn(8, 4)).square().mean())
        accelerator.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
    return accelerator.gather(torch.nn.utils.parameters_to_vector(model.parameters()).detach()[None])


def main(arguments: list[str]) -> None:
    for name in ("transformers", "byzflow_lightning"):
        logging.getLogger(name).setLevel(logging.ERROR)
    warnings.simplefilter("ignore")
    reports = {
        name: {fault: module.main(STEPS, fault) for fault in ("none", "NaN", "garbage")}
        for name, module in {"Accelerate": with_accelerate, "Trainer": with_trainer}.items()
    }
    for name, module, steps in (("Accelerate", with_accelerate, 5), ("Trainer", with_trainer, STEPS + 5)):
        folder = f"{make_shared_folder()}/run"
        module.main(STEPS, "garbage", folder)
        dist.barrier()
        with capture_log_lines() as lines:
            reports[name]["resumed"] = [module.main(steps, "garbage", folder)[1], lines]
    reports["twins"] = [train_with_accelerate(robust).tolist() for robust in (False, True)]
    if get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(reports, indent=1))
