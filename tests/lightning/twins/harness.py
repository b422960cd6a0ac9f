"""Run by three ranks: each twin program without byzflow, with the mean, with "auto", and beside a bad rank.

`python -m tests.lightning.ranks 3 tests.lightning.twins.harness FILE ddp|fsdp [PROGRAM ...]`
"""

import json
import math
from functools import cache
from pathlib import Path

import lightning.pytorch as pl
import torch
import torch.distributed as dist
import torch.distributed.fsdp  # before the ranks are forked
from lightning.pytorch.loggers import Logger
from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy, model_parallel
from lightning.pytorch.utilities import move_data_to_device
from lightning_utilities.core.apply_func import apply_to_collection
from torch import Tensor

from byzflow_lightning import RobustDDP
from tests.lightning.model import make_blobs
from tests.lightning.rank_training import get_rank, get_world_size, make_shared_folder
from tests.lightning.ranks import silence_logs
from tests.lightning.twins.programs import PROGRAMS

FAULTS = ("nan", "garbage")


class ListLogger(Logger):
    name, version = "list", 0

    def __init__(self):
        self.rows = []

    def log_hyperparams(self, params):
        pass

    def log_metrics(self, metrics, step=None):
        if select_user_metrics(metrics).keys() - {"epoch"}:
            self.rows.append({"step": step, **select_user_metrics(metrics)})


def select_user_metrics(metrics):
    return {name: float(value) for name, value in metrics.items() if not name.startswith("robust/")}


def corrupt_batch(fault, batch, *_):
    """Return a batch with NaN or garbage in the place of its inputs."""

    def corrupt_tensor(part):
        if not part.is_floating_point():
            return part
        return part * torch.nan if fault == "nan" else 20 * torch.randn_like(part)

    return apply_to_collection(batch, Tensor, corrupt_tensor)


def gather_full_tensors(tensors):
    def gather_to_cpu(tensor):
        return (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).to("cpu", copy=True)

    return apply_to_collection(tensors, Tensor, gather_to_cpu)


def run_program(program, kind, folder, make_callbacks=list, fault=None):
    """Return all that a user can see of a program's run on this rank."""

    def build_module_and_trainer(**more):
        module = program.build_module()
        if fault is not None:
            module.transfer_batch_to_device = lambda batch, device, _: move_data_to_device(
                corrupt_batch(fault, batch), device
            )
        if kind == "ddp":
            strategy = DDPStrategy(process_group_backend=dist.get_backend(), **program.ddp)
        else:
            strategy = ModelParallelStrategy(
                get_world_size(), 1, save_distributed_checkpoint=False, process_group_backend=dist.get_backend()
            )
        arguments = program.make_trainer_arguments(folder) | more
        if not arguments["logger"]:
            arguments |= {"logger": ListLogger(), "log_every_n_steps": 3}
        arguments["callbacks"] = [*arguments.get("callbacks", ()), *make_callbacks()]
        return module, pl.Trainer(devices=get_world_size(), strategy=strategy, default_root_dir=folder, **arguments)

    module, trainer = build_module_and_trainer()
    outcome = {"metrics": {}, "results": {}}
    for stage in program.stages:
        if stage == "resume":
            trainer.save_checkpoint(folder / "resume.ckpt")
            module, trainer = build_module_and_trainer(max_epochs=trainer.max_epochs + 1)
            trainer.fit(module, ckpt_path=folder / "resume.ckpt")
        else:
            quiet = {"verbose": False} if stage in ("validate", "test") else {}
            outcome["results"][stage] = getattr(trainer, stage)(module, **quiet)
        outcome["metrics"][stage] = select_user_metrics(trainer.callback_metrics)
        if stage in ("fit", "resume"):
            scaler = getattr(trainer.precision_plugin, "scaler", None)
            outcome["decisions"] = {
                "steps": trainer.global_step,
                "epochs": trainer.current_epoch,
                "rates": [float(group["lr"]) for optimizer in trainer.optimizers for group in optimizer.param_groups],
                "scale": scaler and scaler.get_scale(),
                "best": [Path(saver.best_model_path).name for saver in trainer.checkpoint_callbacks],
            }
            trainer.save_checkpoint(folder / "end.ckpt")
    outcome |= {"weights": gather_full_tensors(dict(module.named_parameters())), "seen": module.seen}
    outcome["buffers"] = gather_full_tensors(dict(module.named_buffers()))
    if get_rank() == 0:
        checkpoint = torch.load(folder / "end.ckpt", weights_only=True)
        outcome["checkpoint"] = {key: checkpoint[key] for key in checkpoint.keys() - {"byzflow", "callbacks"}}
        outcome["files"] = sorted(str(path.relative_to(folder)) for path in folder.rglob("*"))
        outcome["logged"] = getattr(trainer.logger, "rows", None)
    return outcome


def list_differences(expected, actual, where="", tolerance=1e-5):
    """Return a line for each place where two outcomes differ."""
    if isinstance(expected, dict) and isinstance(actual, dict) and expected.keys() == actual.keys():
        return [
            line
            for key in expected
            for line in list_differences(expected[key], actual[key], f"{where}/{key}", tolerance)
        ]
    if isinstance(expected, list | tuple) and isinstance(actual, list | tuple) and len(expected) == len(actual):
        return list_differences(dict(enumerate(expected)), dict(enumerate(actual)), where, tolerance)
    if isinstance(expected, Tensor | float) and isinstance(actual, Tensor | float):
        a, b = torch.as_tensor(expected).cpu().double(), torch.as_tensor(actual).cpu().double()
        same = a.shape == b.shape and torch.allclose(a, b, tolerance, tolerance, equal_nan=True)
    else:
        same = type(expected) is type(actual) and not isinstance(expected, dict | list | tuple) and expected == actual
    return [] if same else [f"{where}: expected {expected!r:.200}, got {actual!r:.200}"]


def gather_from_ranks(value):
    values = [None] * get_world_size()
    dist.all_gather_object(values, value)
    return values


def compute_held_out_loss(program, outcome=None):
    module = program.build_module().eval()
    if outcome is not None:
        module.load_state_dict(outcome["weights"] | outcome["buffers"], strict=False)
    with torch.no_grad():
        return float(module.loss(make_blobs(400, seed=1).tensors))


def choose_aggregator(fault, has_loss_scale):
    """With "auto", NaN is an overflow until the loss scale is down to 1, and these runs end before that."""
    return "arc | caf" if has_loss_scale and fault == "nan" else "auto"


def compare_with_baseline(program, kind, folder, fault, bad_rank):
    """Return how a program's runs with byzflow differ from the one without."""
    plain = run_program(program, kind, folder / "plain")
    mean = run_program(program, kind, folder / "mean", lambda: [RobustDDP("mean")])
    auto_differences = None
    if kind == "ddp":  # a loop covers FSDP, whose runs take much longer
        auto = run_program(program, kind, folder / "auto", lambda: [RobustDDP("auto", f=1)])
        auto_differences = list_differences(plain, auto, tolerance=program.tolerance)
    if get_rank():  # DDP gives the other ranks the buffers of rank 0 no sooner than in their next forward pass
        del plain["buffers"], mean["buffers"]
    robust = RobustDDP(choose_aggregator(fault, has_loss_scale=bool(plain["decisions"]["scale"])), f=1)
    attacked = run_program(
        program, kind, folder / "attacked", lambda: [robust], fault if get_rank() == bad_rank else None
    )
    shared = {key: attacked[key] for key in ("weights", "buffers", "decisions", "metrics")}
    if kind == "fsdp":  # as without byzflow, each rank keeps its own
        del shared["buffers"]
    for metrics in shared["metrics"].values():
        for name in ("first_rank", "own_loss"):  # they are not synced
            metrics.pop(name, None)
    rank_results = gather_from_ranks((list_differences(plain, mean, f"rank {get_rank()}", program.tolerance), shared))
    return {
        "differences": [line for lines, _ in rank_results for line in lines],
        "differences with auto": auto_differences,
        "disagreements": [line for _, other in rank_results for line in list_differences(shared, other, tolerance=0)],
        "not finite": [
            name
            for stage, values in shared["metrics"].items()
            for name, value in values.items()
            if not math.isfinite(value) and not (fault == "nan" and stage in ("validate", "test"))  # as in plain DDP
        ],
        "losses": [
            compute_held_out_loss(program, outcome) for outcome in (None, plain if get_rank() == 0 else None, attacked)
        ],
        "reductions": robust.reducer.record.steps,
    }


def list_programs(kind):
    return [name for name, program in PROGRAMS.items() if kind == "ddp" or program.fsdp]


def main(arguments):
    silence_logs()
    # Each new mesh leaves threads of gloo that poll, and hundreds of them take most of the processor.
    model_parallel._setup_device_mesh = cache(model_parallel._setup_device_mesh)
    file, kind, *names = arguments
    folder, reports = Path(make_shared_folder()), {}
    for k, name in enumerate(list_programs(kind), start=kind == "fsdp"):
        if name in names or not names:
            if get_rank() == 0:
                print(name, flush=True)
            fault, bad_rank = FAULTS[k % 2], k // 2 % get_world_size()
            reports[name] = compare_with_baseline(PROGRAMS[name], kind, folder / str(k), fault, bad_rank) | {
                "fault": fault
            }
    if get_rank() == 0:
        Path(file).write_text(json.dumps(reports, indent=1))
