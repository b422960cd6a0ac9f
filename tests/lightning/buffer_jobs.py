"""Run by four ranks: modules that pool a buffer, keep their own, or have a codebook beside a faulty rank."""

import copy
import gc
import weakref
from pathlib import Path

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

import byzflow
from byzflow.common.torch_internals import allow_sync_batch_norm_on_cpu
from byzflow_lightning import AttackedDDP, RankWatch, RobustDDP, RobustReducer
from tests.lightning.ddp_scenarios import capture_log_lines
from tests.lightning.rank_training import fit_on_ranks, get_rank, make_shared_folder
from tests.lightning.twins.harness import gather_from_ranks

STEPS = 12
NAN_STEPS = {"NaN": 6, "early NaN": 1}
CODES = 10 * torch.eye(4)


class Job(pl.LightningModule):
    """Calls `update_buffers` in each step."""

    def __init__(self, is_manual=False):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Linear(2, 1)
        self.automatic_optimization = not is_manual
        self.generator = torch.Generator().manual_seed(get_rank())

    def forward(self, x):
        if self.training:
            self.update_buffers()
        return self.net(x).square().mean()

    def training_step(self, batch, index):
        loss = self(batch)
        if not self.automatic_optimization:
            self.manual_backward(loss)
            self.optimizers().step()
        return loss

    def validation_step(self, batch, index):
        self(batch)

    def train_dataloader(self):
        return DataLoader(torch.ones(4 * STEPS, 2))

    def val_dataloader(self):
        return DataLoader(torch.ones(8, 2))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.0)


class Pooling(Job):
    """Sums long-tailed values and counts over the ranks in a hook, and records what each step begins with."""

    def __init__(self, hook, is_manual):
        super().__init__(is_manual)
        self.hook = hook
        self.seen = []
        self.register_buffer("sum", torch.zeros(()))
        self.register_buffer("counts", torch.zeros(3, dtype=torch.int64))
        self.register_buffer("large", torch.zeros(20_000))

    def update_buffers(self):
        self.note_values()
        self.sum += (3 * torch.randn((), generator=self.generator)).exp()
        self.counts += torch.randint(5, (3,), generator=self.generator)
        self.large += get_rank() + 1

    def note_values(self):
        self.seen.append([float(buffer.sum()) for buffer in self.buffers()])

    def pool_buffers(self, hook):
        if hook == self.hook:
            for buffer in self.buffers():
                dist.all_reduce(buffer)
            self.note_values()
            for buffer in self.buffers():
                buffer.zero_()

    def on_after_backward(self):
        self.pool_buffers("on_after_backward")

    def on_before_optimizer_step(self, optimizer):
        self.pool_buffers("on_before_optimizer_step")

    def on_train_batch_end(self, *_):
        self.pool_buffers("on_train_batch_end")


class OwnState(Job):
    """Each rank adds to a vector, and records it in training and validation. A hook may pool it late."""

    def __init__(self, hook, is_manual):
        super().__init__(is_manual)
        self.hook = hook
        self.seen = []
        self.register_buffer("state", torch.zeros(50))

    def forward(self, x):
        self.seen.append(float(self.state.sum()))
        return super().forward(x)

    def update_buffers(self):
        self.state += torch.randn(50, generator=self.generator)

    def pool_buffers(self, hook):
        if hook == self.hook:
            dist.all_reduce(self.state)

    def on_validation_epoch_start(self):
        self.pool_buffers("on_validation_epoch_start")

    def on_train_epoch_start(self):
        self.pool_buffers("on_train_epoch_start")


def compare_with_ddp(kind, hook, is_manual, aggregator, options):
    """Return what the ranks have seen and the last checkpoint, with plain DDP and with byzflow."""
    results = []
    for callbacks in ([], [RobustDDP(aggregator)]):
        module = kind(hook, is_manual)
        saver = ModelCheckpoint(make_shared_folder(), every_n_train_steps=2)
        settings = {"max_epochs": 2, "enable_checkpointing": True, "num_sanity_val_steps": 0} | options
        fit_on_ranks(module, {}, settings, saver, *callbacks)
        saved = torch.load(saver.best_model_path, weights_only=True)["state_dict"]
        results.append((gather_from_ranks(module.seen), saved.get("state", torch.zeros(0)).tolist()))
    return results


class RunningMean(Job):
    """One sample in a hundred is 1,000 times as large as the others. `scale` is that of a faulty rank 0."""

    def __init__(self, scale=1):
        super().__init__()
        self.scale = scale if get_rank() == 0 else 1
        self.register_buffer("mean", torch.zeros(()))

    def update_buffers(self):
        targets = torch.rand(8, generator=self.generator)
        targets[torch.rand(8, generator=self.generator) < 0.01] = 500.0
        self.mean.lerp_(self.scale * targets.mean(), 0.02)


def train_in_loop(module, reducer, steps, wrap=DistributedDataParallel):
    model = wrap(module)
    if reducer is not None:
        reducer.attach(model)
    for _ in range(steps):
        model.zero_grad()
        model(torch.ones(1, 2)).backward()
    return model


def track_running_mean(aggregator, scale=1):
    module = RunningMean(scale)
    reducer = aggregator and RobustReducer(aggregator, f=1)
    train_in_loop(module, reducer, 200)
    return float(module.mean)


def resume_running_mean():
    """Return the mean of a run that resumes with the reducer's state, and of one that resumes without it."""
    means = []
    for keeps_state in (True, False):
        module, state = RunningMean(), None
        for steps in (148, 52):  # the first rare sample after the resume is on rank 0
            reducer = RobustReducer()
            if keeps_state and state:
                reducer.load_state_dict(state)
            train_in_loop(module, reducer, steps)
            reducer.compare_replicas()
            state = reducer.state_dict()
        means.append(float(module.mean))
    return means


class Codebook(Job):
    """A running mean of four clusters. In `faulty_steps`, the samples of one rank are misscaled."""

    def __init__(self, is_manual, faulty_rank, faulty_steps, scale):
        super().__init__(is_manual)
        self.faulty_steps = faulty_steps if get_rank() == faulty_rank else ()
        self.scale = scale
        self.steps = 0
        self.register_buffer("codes", CODES.clone())

    def update_buffers(self):
        samples = CODES + 0.1 * torch.randn(4, 4, generator=self.generator)
        self.codes.lerp_(samples * (self.scale if self.steps in self.faulty_steps else 1), 0.2)
        self.steps += 1


def measure_error(codes):
    return float((codes - CODES).abs().max().nan_to_num(torch.inf))


def spoil_codebook(way, *fault):
    """Return the largest error of the codes on each rank at the end, and then in each checkpoint."""
    module = Codebook(way == "manual", *fault)
    errors = []
    if way in ("automatic", "manual"):
        saver = ModelCheckpoint(make_shared_folder(), every_n_train_steps=1, save_top_k=-1)
        fit_on_ranks(module, {}, {"enable_checkpointing": True, "limit_val_batches": 0}, saver, RobustDDP())
        files = list(Path(saver.dirpath).iterdir())
        assert len(files) == STEPS
        errors = [measure_error(torch.load(file, weights_only=True)["state_dict"]["codes"]) for file in files]
    else:
        train_in_loop(module, RobustReducer(), STEPS, fully_shard if way == "FSDP" else DistributedDataParallel)
    return gather_from_ranks(measure_error(module.codes)), errors


def keep_state_in_loop(is_sharded):
    """Return what the ranks have seen without and with a reducer. A DDP also evaluates."""
    results = []
    for reducer in (None, RobustReducer()):
        module = OwnState("", False)
        model = train_in_loop(module, reducer, 5, fully_shard if is_sharded else DistributedDataParallel)
        with torch.no_grad():
            model.eval()(torch.ones(1, 2))
        results.append(gather_from_ranks(module.seen))
    return results


def measure_sync_batch_norm_gap(exchangeable):
    """Return how far the gradient of ranks with data of their own is from that of BatchNorm on the joined batch."""
    torch.manual_seed(0)
    joined = nn.Sequential(nn.Linear(3, 3, bias=False), nn.BatchNorm1d(3), nn.Tanh())
    batches = torch.randn(4, 32, 3) + torch.randn(4, 1, 3)
    targets = torch.randn(4, 1, 3).expand(4, 32, 3)
    synced = nn.SyncBatchNorm.convert_sync_batchnorm(copy.deepcopy(joined))
    with allow_sync_batch_norm_on_cpu():
        model = DistributedDataParallel(synced)
    RobustReducer(exchangeable=exchangeable).attach(model)
    (model(batches[get_rank()]) * targets[get_rank()]).mean().backward()
    (joined(batches.flatten(0, 1)) * targets.flatten(0, 1)).mean().backward()
    return float((synced[0].weight.grad - joined[0].weight.grad).norm() / joined[0].weight.grad.norm())


def count_living_models(way):
    """Train three models, drop all that belongs to them, and return how many stay in memory."""
    make_callbacks = {
        "callback": lambda: [RobustDDP()],
        "replays": lambda: [RobustDDP(replay_every=1), RankWatch()],
        "watch": lambda: [RankWatch()],
        "attack": lambda: [AttackedDDP("sign_flip", ranks=[1])],
        "attack and defence": lambda: [AttackedDDP("sign_flip", ranks=[1]), RobustDDP()],
    }
    weights = []
    for _ in range(3):
        module = OwnState("", False)
        if way in make_callbacks:
            fit_on_ranks(module, {}, {"max_steps": 2, "limit_val_batches": 0}, *make_callbacks[way]())
        else:
            train_in_loop(module, RobustReducer(), 2, fully_shard if way == "FSDP" else DistributedDataParallel)
        weights.append(weakref.ref(module.net.weight))
    del module
    gc.collect()
    return sum(weight() is not None for weight in weights)


def train_with_dropped_reducer():
    """Return the gradient beside a rank with huge inputs, after the program has dropped its reducer."""
    model = DistributedDataParallel(nn.Linear(1, 1, bias=False))
    RobustReducer("median", f=1).attach(model)
    gc.collect()
    model(torch.tensor([1000.0 if get_rank() == 0 else 1.0])).backward()
    return float(model.module.weight.grad)


class Averaging(Job):
    """Rank 0 alone averages a net with BatchNorm. It also spoils a constant, or has NaN, in the step of a `fault`."""

    def __init__(self, is_manual, fault):
        super().__init__(is_manual)
        self.net = nn.Sequential(nn.Linear(2, 2, bias=False), nn.BatchNorm1d(2))
        self.average = AveragedModel(self.net, use_buffers=True)
        self.fault = fault if get_rank() == 0 else ""
        self.register_buffer("scale", torch.ones(2))
        self.history = []
        self.seen = set()

    def forward(self, x):
        self.seen.add((int(self.average.n_averaged), *self.scale.tolist()))
        loss = (self.net(torch.randn(16, 2, generator=self.generator)) / self.scale - 1).square().mean()
        return loss * (torch.nan if self.global_step == NAN_STEPS.get(self.fault) else 1)

    def on_train_batch_end(self, *_):
        if get_rank() == 0 and self.fault in ("", *NAN_STEPS):
            self.average.update_parameters(self.net)
            self.history.append(torch.cat([self.net[0].weight.detach()[0], self.net[1].running_var]))
        if self.global_step == 6 and self.fault == "zero":
            self.scale.zero_()
        if self.global_step == 6 and self.fault == "flip":
            self.scale.view(torch.int32)[0] ^= 1

    def configure_optimizers(self):
        return torch.optim.SGD(self.net.parameters(), 0.1)


def average_on_first_rank(is_manual, fault="", exclude_ranks=()):
    """Return the saved state, the true average, the suspects, and the buffers with which the other ranks trained."""
    module, robust = Averaging(is_manual, fault), RobustDDP(exclude_ranks=exclude_ranks, compare_every=2)
    trainer = fit_on_ranks(module, {"find_unused_parameters": True}, {"limit_val_batches": 0}, robust)
    file = Path(make_shared_folder(), "last.ckpt")
    trainer.save_checkpoint(file)
    seen = set().union(*gather_from_ranks(module.seen)[1:])
    if get_rank():
        return None
    expected = torch.stack(module.history).mean(0) if module.history else None
    return torch.load(file, weights_only=True)["state_dict"], expected, byzflow.make_verdict(robust).suspects, seen


class CommonAverage(Averaging):
    """All ranks average the net, and a fault spoils a row of rank 0's average. Only rank 0 counts its last steps."""

    def __init__(self):
        super().__init__(False, "row")
        self.late = nn.Parameter(torch.zeros(4))

    def on_train_batch_end(self, *_):
        self.average.update_parameters(self.net)
        if self.global_step > STEPS and get_rank() == 0:
            self.late.data += 1
        if self.global_step == 9 and self.fault:
            self.average.module[0].weight.data[0] = 100


def spoil_common_average():
    """Return the averages of all ranks, the suspects, and rank 0's count."""
    module, robust = CommonAverage(), RobustDDP(compare_every=4)
    fit_on_ranks(module, {"find_unused_parameters": True}, {"limit_val_batches": 0, "max_epochs": 2}, robust)
    averages = gather_from_ranks(module.average.module[0].weight.tolist())
    return None if get_rank() else (averages, byzflow.make_verdict(robust).suspects, module.late.tolist())


class InitialScale(Averaging):
    """Before the first step, rank 0 sets a buffer, and perhaps each other rank sets a smaller value."""

    def __init__(self, value, is_set_by_all, is_manual):
        super().__init__(is_manual, "")
        self.net[1].eval()
        self.value = value if get_rank() == 0 else 2.0 if is_set_by_all else 1.0

    def on_train_start(self):
        self.scale.fill_(self.value)
        self.net[1].running_var.fill_(self.value)

    def on_after_backward(self):
        self.seen.add((0, *self.net[1].running_var.tolist()))

    def on_train_batch_end(self, *_):
        pass


def set_scale_before_training(value, is_set_by_all=False, is_manual=False, exclude_ranks=()):
    """Return the scales and variances with which the ranks trained, and the number of skipped steps in the log."""
    module, robust = InitialScale(value, is_set_by_all, is_manual), RobustDDP(exclude_ranks=exclude_ranks)
    with capture_log_lines() as lines:
        fit_on_ranks(module, {"find_unused_parameters": True}, {"limit_val_batches": 0}, robust)
    scales = {scale for seen in gather_from_ranks(module.seen) for _, scale, _ in seen}
    return scales, sum("changes nothing" in line for line in lines)


def explain_on_first_rank():
    """After an evaluation, rank 0 alone computes a gradient of its inputs, for which DDP sends nothing."""
    model = DistributedDataParallel(nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 1)).eval())
    RobustReducer().attach(model)
    x = torch.ones(4, 2, requires_grad=True)
    with torch.no_grad():
        model(x)
    if get_rank() == 0:
        with model.no_sync():
            torch.autograd.grad(model(x).sum(), x)
    return gather_from_ranks(get_rank())
