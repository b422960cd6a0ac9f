"""Trainings on three ranks that cannot go on: `python -m tests.lightning.shutdowns CASE ...` writes `shutdowns.json`.

No launcher ends the ranks, so each must end by itself. A case is a name of CASES, and optionally ":" and a seed.
"""

import ctypes
import itertools
import json
import multiprocessing
import os
import random
import select
import signal
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from multiprocessing.synchronize import Event
from pathlib import Path
from unittest import mock

import lightning.pytorch as pl
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch.utils.data import DataLoader, Dataset

from byzflow_lightning import RobustDDP
from tests.lightning.conftest import run_python
from tests.lightning.launcher_faults import ERROR_TEXT, signal_all_processes
from tests.lightning.rank_training import fit_on_ranks, get_rank
from tests.lightning.ranks import prepare_forks

RANKS, EVENT_STEP = 3, 3
DEADLINE_S = 120
MAX_DELAY_S = 0.5
WORKER_OPTIONS = {"num_workers": 2, "multiprocessing_context": "fork"}


class LargeSampleDataset(Dataset):
    """A batch exceeds the buffer of a pipe, so a worker usually dies amid a message."""

    def __init__(self, count=10_000, stuck_index=None):
        self.count, self.stuck_index = count, stuck_index

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        if index == self.stuck_index:
            lock = ctypes.create_string_buffer(64)
            for _ in range(2):
                ctypes.CDLL(None).pthread_mutex_lock(lock)
        return torch.ones(1), bytes(100_000)


class ResumableLoader(DataLoader):
    """Starts its workers without `DataLoader.__iter__`, as torchdata's does. SIGTERM can come while it waits."""

    signal_index = None
    done = 0

    def __iter__(self):
        for index, batch in enumerate(self._get_iterator()):
            if index == self.signal_index:
                signal_all_processes(signal.SIGTERM)
                time.sleep(DEADLINE_S)  # until the death of a worker is raised
            self.done = index + 1
            yield batch

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.done = state["done"]


class ModuleWithInjectedFault(pl.LightningModule):
    def __init__(self, loader, event, step, val_loader):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.loader, self.event, self.step, self.val_loader = loader, event, step, val_loader

    def train_dataloader(self):
        return self.loader

    def val_dataloader(self):
        return self.val_loader

    def training_step(self, batch, index):
        if self.global_step == self.step:
            self.event()
        return self.layer(batch[0]).square().mean()

    def validation_step(self, batch, index):
        self.all_gather(batch[0])

    def on_validation_epoch_end(self):
        Path("validated").touch()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def fit_with_injected_fault(loader, event=None, step=EVENT_STEP, val_loader=None, **options):
    options |= {"use_distributed_sampler": False, "num_sanity_val_steps": 0, "enable_checkpointing": True}
    options["limit_val_batches"] = float(val_loader is not None)
    module = ModuleWithInjectedFault(loader, event, step if event else None, val_loader)
    fit_on_ranks(module, {}, options, RobustDDP("auto", f=1), pl.callbacks.OnExceptionCheckpoint("."))


def kill_worker():
    os.kill(multiprocessing.active_children()[0].pid, signal.SIGKILL)


def kill_worker_at_random_moment():
    timer = threading.Timer(random.uniform(0, MAX_DELAY_S), kill_worker)
    is_chosen = random.randrange(RANKS) == get_rank()
    fit_with_injected_fault(DataLoader(LargeSampleDataset(), **WORKER_OPTIONS), timer.start if is_chosen else None)


def fail_in_exchange():
    patch = mock.patch.object(dist, "all_to_all_single", side_effect=[ValueError(ERROR_TEXT)])
    fit_with_injected_fault(DataLoader(LargeSampleDataset(8)), patch.start if get_rank() == 1 else None)


def miss_functional_collective(is_compiled):
    def all_reduce_plus_one(x):
        return functional.all_reduce(x, "sum", dist.group.WORLD) + 1

    def fail_between_collectives():
        function = (
            torch.compile(all_reduce_plus_one, backend="aot_eager", fullgraph=True)
            if is_compiled
            else all_reduce_plus_one
        )
        assert function(torch.ones(1)).item() == RANKS + 1
        if get_rank() == 1:
            raise ValueError(ERROR_TEXT)
        function(torch.ones(1))

    fit_with_injected_fault(DataLoader(LargeSampleDataset(8)), fail_between_collectives, step=0)


def fit_with_stuck_worker():
    is_stuck = get_rank() == 1
    fit_with_injected_fault(
        DataLoader(LargeSampleDataset(3, 2), timeout=2, **WORKER_OPTIONS)
        if is_stuck
        else DataLoader(LargeSampleDataset(3))
    )


def send_sigterm_in_step(starts_early):
    loader = ResumableLoader(LargeSampleDataset(), **WORKER_OPTIONS)
    if starts_early:
        loader = DataLoader(LargeSampleDataset(), persistent_workers=True, **WORKER_OPTIONS)
        next(iter(loader))
    fit_with_injected_fault(loader, partial(signal_all_processes, signal.SIGTERM))


def send_sigterm_in_fetch(ranks, validates=False):
    loader = ResumableLoader(LargeSampleDataset(8), **WORKER_OPTIONS)
    if get_rank() in ranks:
        loader.signal_index = EVENT_STEP
    if validates:
        fit_with_injected_fault(DataLoader(LargeSampleDataset(2)), val_loader=loader)
    else:
        fit_with_injected_fault(loader)


def send_sigterm_under_worker_lock():
    """A worker takes the lock of an event before each batch, and torch takes that lock to close the loader."""
    is_locked = multiprocessing.Semaphore(0)
    batch_indices = itertools.count()

    def hold_lock_after_event_step(event):
        if next(batch_indices) > EVENT_STEP:
            with event._cond:
                is_locked.release()
                signal.pause()
        return False

    def patch_worker(_):
        Event.is_set = hold_lock_after_event_step

    def send_sigterm():
        is_locked.acquire()
        signal_all_processes(signal.SIGTERM)

    options = WORKER_OPTIONS | {"num_workers": 1, "worker_init_fn": patch_worker}
    fit_with_injected_fault(DataLoader(LargeSampleDataset(), **options), send_sigterm)


CASES = {
    "killed worker": kill_worker_at_random_moment,
    "stuck worker": fit_with_stuck_worker,
    "error in the exchange": fail_in_exchange,
    "functional collective": partial(miss_functional_collective, is_compiled=False),
    "compiled collective": partial(miss_functional_collective, is_compiled=True),
    "SIGTERM with a subclass": partial(send_sigterm_in_step, starts_early=False),
    "SIGTERM with earlier workers": partial(send_sigterm_in_step, starts_early=True),
    "SIGTERM while a worker has a lock": send_sigterm_under_worker_lock,
    "SIGTERM while all fetch": partial(send_sigterm_in_fetch, range(RANKS)),
    "SIGTERM while one fetches": partial(send_sigterm_in_fetch, [1]),
    "SIGTERM in validation": partial(send_sigterm_in_fetch, [0, 1], validates=True),
}


def run_rank(number, case, folder):
    os.setsid()
    os.chdir(folder)
    os.dup2(os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2)
    os.environ["LOCAL_RANK"] = str(number)
    dist.init_process_group("gloo", (folder / "store").as_uri(), rank=number, world_size=RANKS)
    random.seed(case)
    with mock.patch("byzflow_lightning.ddp.termination.MAX_EVALUATION_WAIT_S", DEADLINE_S):
        CASES[case.partition(":")[0]]()


def run_shutdown_case(case, folder):
    folder.mkdir()
    reader, writer = os.pipe()  # ranks and workers inherit it, so it ends with the last of them
    context = multiprocessing.get_context("fork")
    ranks = [context.Process(target=run_rank, args=(number, case, folder)) for number in range(RANKS)]
    for process in ranks:
        process.start()
    os.close(writer)
    have_ended = bool(select.select([reader], [], [], DEADLINE_S)[0])
    os.close(reader)
    for process in ranks:
        if not have_ended:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        process.join()
    report = {"all processes ended": have_ended, "codes": [process.exitcode for process in ranks]}
    report |= {"log": (folder / "log").read_text(), "validated": (folder / "validated").exists()}
    if (file := folder / "on_exception.ckpt").exists():
        checkpoint = torch.load(file, weights_only=False)
        report |= {"step": checkpoint["global_step"], "has state": "byzflow" in checkpoint}
        report["loader states"] = checkpoint["loops"]["fit_loop"]["state_dict"].get("combined_loader", [])
    return report


def run_shutdown_cases(folder, cases):
    run_python(folder, "-m", "tests.lightning.shutdowns", *cases)
    return json.loads((folder / "shutdowns.json").read_text())


def assert_all_ranks_failed(report, message, is_saved=True):
    assert report["all processes ended"], report["log"]
    assert report["codes"] == [1] * RANKS, report["log"]
    assert f"it ends the run with {message}" in report["log"] or f"communicates, with {message}" in report["log"]
    assert ("step" in report) == is_saved, report["log"]


if __name__ == "__main__":
    RobustDDP("auto", f=1)  # loads the plugins once
    prepare_forks()
    reports = {
        case: run_shutdown_case(case, Path(f"case{index}").absolute()) for index, case in enumerate(sys.argv[1:])
    }
    Path("shutdowns.json").write_text(json.dumps(reports))
