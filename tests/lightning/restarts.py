"""A job that loses a rank in one hook, and its restart: `python restarts.py CASE_AS_JSON`, in the folder for its files.

This process forks the ranks, and treats them as torchrun does. No timeout runs before the fault, and the launcher
kills no rank before the last step is saved, so a loaded machine only takes longer.
"""

import json
import os
import signal
import socket
import sys
import threading
import time
import traceback
import warnings
from dataclasses import asdict, dataclass
from functools import cache, wraps
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, OnExceptionCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, default_collate

from byzflow_lightning import RankWatch, RobustDDP
from byzflow_lightning.ddp import termination
from byzflow_lightning.ddp.stalls import watch
from tests.lightning.ranks import prepare_forks
from tests.lightning.restart_loaders import make_hugging_face_stream, make_stateful_loader
from tests.lightning.stalls import DEADLINE_S, run_job
from tests.preloaded import LIGHTNING, preloaded_python
from tests.second_device import SIMULATED_DEVICE

RANKS, EPOCHS, BATCHES, ACCUMULATION = 3, 3, 5, 2
STALL_S = 2
QUIET = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
MODULES = (*LIGHTNING, "byzflow_lightning.ddp.callback", "pytest")
FAULT, RESCUE = Path("fault"), Path("rescue/on_exception.ckpt")
ERROR_TEXT = "the quota of the metrics folder is used up"
FIRST_BATCHES = (2, 3, 4)  # by epoch, from which on the fault comes: without a step, with one, and the last batch
HOOKS = (
    *("on_train_epoch_start", "fetch", "on_before_batch_transfer", "transfer_batch_to_device"),
    *("on_after_batch_transfer", "on_train_batch_start", "training_step", "on_before_zero_grad", "optimizer_zero_grad"),
    *("on_before_backward", "backward", "on_after_backward", "optimizer_step", "on_before_optimizer_step"),
    *("configure_gradient_clipping", "lr_scheduler_step", "on_train_batch_end", "on_validation_model_zero_grad"),
    *("on_validation_model_eval", "on_validation_start", "on_validation_epoch_start", "on_validation_batch_start"),
    *("validation_step", "on_validation_batch_end", "on_validation_epoch_end", "on_validation_end"),
    *("on_validation_model_train", "on_train_epoch_end", "on_save_checkpoint"),
)
SINGLE_HOOKS = {"on_fit_start": 0, "on_train_start": 0, "on_train_end": EPOCHS}  # each with its epoch


@dataclass(frozen=True)
class Job:
    """What is trained. `extra` names a variant of the module or the Trainer."""

    tool: str = "RobustDDP"
    loader: str = "stateful"  # torchdata's; or stream, of Hugging Face within it; or torch's: plain, or unequal
    extra: str = ""
    device: str = "cpu"

    def __str__(self):
        return " ".join(str(value) for name, value in asdict(self).items() if value != getattr(Job, name))


@dataclass(frozen=True)
class Fault:
    """`kind` is hang, kill, error or sigterm; on the simulated GPU also "hung kernel". The rank -1 means all."""

    kind: str
    hook: str
    epoch: int = 1
    rank: int = 1
    site: str = ""  # "remote" if each rank has its own machine; "own store" if rank 0 serves the store

    def __str__(self):
        return f"{self.kind} {self.hook} epoch {self.epoch} rank {self.rank} {self.site}".strip()


def make_batch(*key):
    x = torch.randn(8, 8, generator=torch.Generator().manual_seed(hash(key) % 2**31))
    return x, (x[:, 0] > 0).long()


class Classifier(pl.LightningModule):
    def __init__(self, job, fault):
        super().__init__()
        self.job, self.fault = job, fault
        norm = nn.SyncBatchNorm if job.extra == "synced" else nn.BatchNorm1d
        layers = [nn.Linear(8, 8), nn.Identity() if job.tool == "RankWatch" else norm(8), nn.Dropout(0.1)]
        self.net = nn.Sequential(*layers, nn.Linear(8, 2))
        self.trained_batches = 0
        self.losses = []  # no checkpoint has them
        self.automatic_optimization = job.extra != "manual"
        self.register_buffer("started_epochs", torch.tensor(0))

    def enter(self, hook):
        fault = self.fault
        if fault is None or hook != fault.hook or fault.rank not in (-1, self.global_rank):
            return
        is_early = self.trained_batches < fault.epoch * BATCHES + FIRST_BATCHES[fault.epoch % EPOCHS]
        if self.current_epoch == fault.epoch and not (is_early and hook in HOOKS[1:]):
            self.fault = None
            if threading.current_thread() is threading.main_thread():
                self.fail(fault.kind)

    def fail(self, kind):
        if self.job.device == SIMULATED_DEVICE and kind != "sigterm":
            from tests.second_device import process_group

            process_group.announce_loss()
        FAULT.touch()
        if kind == "hang":
            time.sleep(DEADLINE_S)
        elif kind == "kill":
            signal.raise_signal(signal.SIGKILL)
        elif kind == "error":
            raise OSError(ERROR_TEXT)
        elif kind == "sigterm":
            signal.raise_signal(signal.SIGTERM)
        else:
            from tests.second_device import work

            work.block_stream()

    def on_train_epoch_start(self):
        self.started_epochs += 1
        self.scale = 1 + self.current_epoch  # no checkpoint has this

    def training_step(self, batch, index):
        loss = self.scale * nn.functional.cross_entropy(self.net(batch[0]), batch[1])
        self.losses.append(loss.detach())
        if self.job.extra == "training metric":
            self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        if not self.automatic_optimization:
            self.manual_backward(loss)
            if index % ACCUMULATION or index == BATCHES - 1:
                self.optimizers().step()
                self.optimizers().zero_grad()
        return loss

    def on_train_batch_end(self, *_):
        self.trained_batches += 1

    def on_train_epoch_end(self):
        assert self.losses
        self.losses.clear()

    def validation_step(self, batch, index):
        loss = nn.functional.cross_entropy(self.net(batch[0]), batch[1])
        if self.job.extra != "training metric":
            self.log("loss", loss + (20, 0, 10)[self.current_epoch], sync_dist=True)

    def on_validation_model_train(self):  # Lightning calls this hook only if it is defined
        self.train()

    def on_save_checkpoint(self, checkpoint):
        checkpoint["trained_batches"] = self.trained_batches
        with open("saves", "a") as file:
            file.write(".")

    def on_load_checkpoint(self, checkpoint):
        self.trained_batches = checkpoint["trained_batches"]

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "max", 0.5, patience=0, threshold=100)
        decay = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
        return [optimizer], [{"scheduler": plateau, "monitor": "loss"}, {"scheduler": decay, "interval": "step"}]

    def train_dataloader(self):
        if self.job.loader == "unequal":
            count = BATCHES + 2 * (self.global_rank == 2)
            batches = [make_batch(index, self.global_rank) for index in range(count)]
            return DataLoader(batches, batch_size=None, generator=torch.Generator())  # so all ranks draw alike
        parts = zip(*map(make_batch, range(BATCHES * RANKS)), strict=True)
        data = TensorDataset(*map(torch.cat, parts))
        if self.job.loader == "plain":
            return DataLoader(data, 8, shuffle=True)
        if self.job.loader == "stream":
            stream = make_hugging_face_stream(range(self.global_rank, len(data), RANKS))
            return make_stateful_loader(stream, 8, collate_fn=lambda rows: self.collate([data[r["id"]] for r in rows]))
        return make_stateful_loader(data, 8, has_sampler=True, collate_fn=self.collate)

    def collate(self, samples):
        self.enter("fetch")
        return default_collate(samples)

    def val_dataloader(self):
        count = 1 + 2 * self.global_rank if self.job.extra == "uneven" else 2
        return Batches(make_batch(-1, index, self.global_rank) for index in range(count))


class Batches:
    """Lightning would take a list for several loaders."""

    def __init__(self, batches):
        self.batches = list(batches)

    def __len__(self):
        return len(self.batches)

    def __iter__(self):
        return iter(self.batches)


def add_fault(hook):
    """Return a class whose hook meets the fault first. Lightning reads the signatures of some hooks."""
    method = getattr(Classifier, hook, None)
    if method is None:
        return Classifier

    @wraps(method)
    def enter_and_run(self, *args, **kwargs):
        self.enter(hook)
        return method(self, *args, **kwargs)

    return type("FaultyClassifier", (Classifier,), {hook: enter_and_run})


def list_callbacks(job):
    callbacks = [ModelCheckpoint("models", monitor="loss", save_top_k=2, save_last=True)]
    if job.extra == "early stopping":
        callbacks.append(EarlyStopping("loss", mode="max", patience=1))
    if job.extra == "periodic":
        callbacks.append(ModelCheckpoint("steps", every_n_train_steps=2, save_top_k=-1))
    if job.extra == "averaging":
        callbacks.append(pl.callbacks.WeightAveraging())
    return [*callbacks, OnExceptionCheckpoint(RESCUE.parent)]


def shares_gpu(device):
    return device.startswith("cuda") and torch.cuda.device_count() < RANKS


def choose_hardware(device):
    if shares_gpu(device):
        return {"accelerator": "cuda", "strategy": "ddp", "devices": 1, "num_nodes": RANKS}
    if device != SIMULATED_DEVICE:
        return {"accelerator": device.partition(":")[0], "strategy": "ddp", "devices": RANKS}
    from tests.second_device import process_group, streams
    from tests.second_device.lightning import SecondAccelerator

    process_group.hide_lost_peers(Path("lost"))
    dist.init_process_group(process_group.BACKEND)
    if Path("full device").exists():
        streams.DeviceModule.mem_get_info = lambda *_: (0, 2**34)
    strategy = pl.strategies.DDPStrategy(process_group_backend=process_group.BACKEND)
    return {"accelerator": SecondAccelerator(), "strategy": strategy, "devices": RANKS}


def start_timeout_after_fault(trainer):
    while not FAULT.exists():
        time.sleep(0.1)
    for owner in (trainer.strategy, *trainer.callbacks):
        if stall_watch := getattr(owner, "_stall_watch", None):
            stall_watch.judge.stall_timeout = STALL_S


def train(job, fault):
    pl.seed_everything(0, verbose=False)
    termination.MAX_EVALUATION_WAIT_S = 0
    if fault is not None and fault.site == "remote":
        watch.identify_process = lambda pid: ""
    module = (Classifier if fault is None else add_fault(fault.hook))(job, fault)
    trainer = pl.Trainer(
        **choose_hardware(job.device), use_distributed_sampler=job.loader != "unequal",
        accumulate_grad_batches=1 if job.extra == "manual" else ACCUMULATION,
        max_epochs=EPOCHS, max_steps=EPOCHS * 3 if job.extra == "max_steps" else -1,
        callbacks=[{"RobustDDP": RobustDDP, "RankWatch": RankWatch}[job.tool](), *list_callbacks(job)],
        **({} if job.extra == "verbose" else QUIET),
    )  # fmt: skip
    if fault is not None and fault.kind in ("hang", "hung kernel"):
        threading.Thread(target=start_timeout_after_fault, args=(trainer,), daemon=True).start()
    trainer.fit(module)
    trainer.save_checkpoint("final.ckpt")


def run_rank(rank, port, job, fault):
    places = {"RANK": rank, "LOCAL_RANK": rank, "GROUP_RANK": 0, "WORLD_SIZE": RANKS, "LOCAL_WORLD_SIZE": RANKS}
    if shares_gpu(job.device):  # NCCL refuses two ranks of one host on a GPU, so each claims a host of its own
        places |= {"NCCL_HOSTID": f"rank{rank}", "NCCL_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": 1}
        places |= {"LOCAL_RANK": 0, "GROUP_RANK": rank, "LOCAL_WORLD_SIZE": 1}
    has_agent = fault is None or fault.site != "own store"
    places |= {"MASTER_PORT": port, "MASTER_ADDR": "127.0.0.1", "TORCHELASTIC_USE_AGENT_STORE": has_agent}
    os.environ |= {name: str(value) for name, value in places.items()} | {"TORCHELASTIC_RUN_ID": "tests"}
    code = 1
    try:
        train(job, fault)
        code = 0
    except SystemExit:
        code = 128 + signal.SIGTERM
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        os._exit(code)


def launch_ranks(job, fault=None):
    """Return the exit codes. After the first failure, the other ranks get SIGTERM."""
    listener = socket.create_server(("127.0.0.1", 0))
    port = listener.getsockname()[1]
    if fault is not None and fault.site == "own store":
        listener.close()
    ranks, codes = {}, {}
    for rank in range(RANKS):
        if not (pid := os.fork()):
            listener.close()
            run_rank(rank, port, job, fault)
        ranks[pid] = rank
    store = None
    if listener.fileno() >= 0:
        store = dist.TCPStore(
            "127.0.0.1", port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()
        )
    while ranks:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid:
            is_first_failure = status and not any(codes.values())
            codes[ranks.pop(pid)] = os.waitstatus_to_exitcode(status)
            if is_first_failure and not (fault and fault.kind == "sigterm"):
                for pid in ranks:
                    os.kill(pid, signal.SIGTERM)
        elif job.device != "cpu" and any(codes.values()) and RESCUE.exists():  # these ranks may wait for ever
            for pid in ranks:
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.05)
    del store
    return [codes[rank] for rank in range(RANKS)]


def run_and_restart(job, fault):
    warnings.simplefilter("ignore")
    prepare_forks()
    if job.extra == "full device":
        Path("full device").touch()
    if fault is not None:
        codes = launch_ranks(job, fault)
        assert FAULT.exists(), codes
        assert any(codes), codes
        steps = torch.load(RESCUE, weights_only=True)["global_step"] if RESCUE.exists() else None
        Path("saved.json").write_text(json.dumps(steps))
        Path("lost").unlink(missing_ok=True)
    codes = launch_ranks(job)
    assert not any(codes), codes


def run_restart(job, fault, folder):
    """Run a job, with a fault and a restart or without."""
    case = json.dumps([asdict(job), fault and asdict(fault)])
    outcome = run_job([preloaded_python(MODULES), __file__, case], folder)
    assert outcome.code == 0, outcome.output
    return outcome


def read_results(folder):
    """Return each number and name that the checkpoints hold of the training. The final one is written after `fit`."""
    keys = ("epoch", "global_step", "state_dict", "optimizer_states", "lr_schedulers", "callbacks", "trained_batches")

    def list_leaves(place, value):
        if isinstance(value, torch.Tensor):
            value = value.tolist()
        if not isinstance(value, dict | list):
            return {place.replace(str(folder), ""): value.replace(str(folder), "") if isinstance(value, str) else value}
        leaves = {}
        for name, entry in value.items() if isinstance(value, dict) else enumerate(value):
            leaves |= list_leaves(f"{place} {name}", entry)
        return leaves

    checkpoints = {file: torch.load(file, "cpu", weights_only=False) for file in folder.rglob("*.ckpt")}
    callback_states = checkpoints[folder / "final.ckpt"]["callbacks"]
    if "RankWatch" in callback_states:  # after `fit`, its log no longer has the Trainer's step
        del callback_states["RankWatch"]["evidence"]["step"]
    return list_leaves("", {file: {key: checkpoint[key] for key in keys} for file, checkpoint in checkpoints.items()})


def make_restart_check(tmp_path_factory):
    """Return a function that runs a job with a fault, and compares its end with that of an undisturbed run."""

    @cache
    def run_undisturbed(job):
        return read_results(run_restart(job, None, tmp_path_factory.mktemp("undisturbed")).folder)

    def check_restart(job, fault):
        outcome = run_restart(job, fault, tmp_path_factory.mktemp("restart"))
        results, expected = read_results(outcome.folder), run_undisturbed(job)
        # Plain DDP orders its buckets, and so its sums, differently in the first step of a process.
        is_exact = job.tool == "RobustDDP" and job.device in ("cpu", SIMULATED_DEVICE)
        if not is_exact:
            expected = {place: pytest.approx(value, abs=1e-5) for place, value in expected.items()}
        pairs = {place: (results.get(place, ...), expected.get(place, ...)) for place in results | expected}
        differences = [(place, *pair) for place, pair in pairs.items() if pair[0] != pair[1]]
        assert not differences, f"{differences[:3]}\n{outcome.output}"
        is_lost = fault.rank >= 0 and fault.kind != "sigterm"
        assert outcome.list_lost_ranks() == ([fault.rank] if is_lost else []), outcome.output
        return outcome

    return check_restart


def read_saved_step(outcome):
    return json.loads((outcome.folder / "saved.json").read_text())


if __name__ == "__main__":
    job_fields, fault_fields = json.loads(sys.argv[1])
    run_and_restart(Job(**job_fields), fault_fields and Fault(**fault_fields))
