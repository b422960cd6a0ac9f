"""A label out of range on the second device: as an error of one step, and as CUDA's lasting error."""

import json
import os
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

from torch.utils.data import DataLoader

from byzflow_lightning import RankWatch, RobustDDP
from tests.devices.rank_waits import LoggingClassifier, make_fsdp2_options
from tests.lightning.model import CLASSES, make_blobs
from tests.lightning.rank_training import build_seeded, fit_on_ranks, get_rank, get_world_size
from tests.second_device import work

CUDA_ERROR = "CUDA error: device-side assert triggered"


class ClassifierWithBadLabel(LoggingClassifier):
    """Has a label out of range in its third batch. `on_bad_label` takes the place of the kernel's assertion."""

    def __init__(self, ranks, on_bad_label=None, validates=False):
        super().__init__()
        self.ranks, self.on_bad_label, self.validates = ranks, on_bad_label, validates

    def corrupt_labels(self, batch, is_due):
        if not (is_due and get_rank() in self.ranks):
            return batch
        if self.on_bad_label is None:
            return batch[0], batch[1] + CLASSES
        self.on_bad_label()
        return batch

    def training_step(self, batch, index):
        return super().training_step(self.corrupt_labels(batch, index == 2 and not self.validates), index)

    def validation_step(self, batch, index):
        self.loss(self.corrupt_labels(batch, self.validates)).item()

    def val_dataloader(self):
        return DataLoader(make_blobs(8 * get_world_size()), batch_size=8)


def run_with_lasting_error(name, ranks, tool, *, is_late=False, validates=False, options=dict):
    """Return the error that ends `fit`, and this rank's faults. If it `is_late`, kernels are queued until a wait."""
    folder = Path(f"{name}-{get_rank()}")
    with ExitStack() as patches:

        def raise_cuda_error(*_):
            patches.enter_context(mock.patch.object(work, "record_operation", raise_cuda_error))
            raise RuntimeError(CUDA_ERROR)

        def break_device():
            patches.enter_context(mock.patch.object(work, "wait_for_device", raise_cuda_error))
            if not is_late:
                raise_cuda_error()

        module, errors = build_seeded(lambda: ClassifierWithBadLabel(ranks, break_device, validates)), []
        try:
            fit_on_ranks(module, {}, {"default_root_dir": folder, "num_sanity_val_steps": 0} | options(), tool)
        except Exception as error:  # Lightning's teardown uses the device again
            while error is not None:
                errors.append(f"{type(error).__name__}: {error}")
                error = error.__cause__ or error.__context__
    file = folder / "faults.jsonl"
    faults = [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []
    return {"errors": errors, "faults": faults}


def train_with_bad_labels():
    """Each rank has the lasting error here, so that the group can be used again."""
    robust, everyone = RobustDDP(f=1), range(get_world_size())
    steps = fit_on_ranks(build_seeded(lambda: ClassifierWithBadLabel([1])), {}, {}, robust).global_step
    return {
        "passing": {"steps": steps, "rejected": robust.reducer.record.rejected},
        "in the step": run_with_lasting_error("step", everyone, RobustDDP(f=1)),
        "in validation": run_with_lasting_error("validation", everyone, RobustDDP(f=1), validates=True),
        "FSDP": run_with_lasting_error("fsdp", everyone, RobustDDP(f=1), options=make_fsdp2_options),
        "RankWatch": run_with_lasting_error("watch", everyone, RankWatch(), is_late=True),
    }


def lose_one_device(file):
    """End the ranks by a late, lasting error of rank 1. No launcher stops the others: they must end by themselves."""
    report = run_with_lasting_error("one", [1], RobustDDP(f=1), is_late=True)
    Path(f"{file}.{get_rank()}").write_text(json.dumps(report))
    os._exit(0)
