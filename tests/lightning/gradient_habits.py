"""Run by three ranks: jobs that do more with their gradients than `backward` and `step`, in a Trainer or a loop."""

from contextlib import nullcontext

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from torch import nn
from torch.autograd.graph import get_gradient_edge
from torch.distributed import _functional_collectives as functional
from torch.distributed.fsdp import fully_shard
from torch.distributed.nn.functional import all_gather
from torch.nn.functional import cross_entropy, l1_loss, normalize
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import byzflow
from byzflow.errors import SpecError
from byzflow_lightning import RankWatch, RobustDDP, RobustReducer
from tests.lightning.own_averages import RANKS, average
from tests.lightning.rank_training import fit_on_ranks, flatten_parameters, get_rank, is_equal_on_all_ranks

STEPS, LR, EXCLUDED_RANK = 6, 0.1, 2
HAS_MANUAL_FINALIZATION = hasattr(DistributedDataParallel, "finalize_backward")


class Job(pl.LightningModule):
    """A trunk and a head. `habit(job)` adds hooks when the training starts. `factor` scales one rank's inputs."""

    def __init__(self, habit, factor=1.0, steps=STEPS):
        super().__init__()
        torch.manual_seed(0)
        self.trunk, self.head = nn.Linear(6, 8), nn.Linear(8, 3)
        self.habit = habit
        self.steps_done = 0
        self.after_backward = []
        inputs = torch.randn(steps, 8, 6, generator=torch.Generator().manual_seed(get_rank()))
        self.batches = [(x * (factor if get_rank() == EXCLUDED_RANK else 1), x[:, :3].argmax(1)) for x in inputs]

    def forward(self, x, y):
        return self.compute_loss(self.trunk(x).tanh(), y)

    def compute_loss(self, features, y):
        return cross_entropy(self.head(features), y)

    def training_step(self, batch, index):
        return self(*batch)

    def on_train_start(self):
        self.habit(self)

    def on_after_backward(self):
        for action in self.after_backward:
            action()
        self.steps_done += 1

    def train_dataloader(self):
        return DataLoader(self.batches, batch_size=None)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), LR)

    def add_hooks(self, hook):
        def run_hook(parameter):  # torch wants None
            hook(parameter)

        for parameter in self.parameters():
            parameter.register_post_accumulate_grad_hook(run_hook)


# Habits that go around the aggregator


def start_sums(job, send=dist.all_reduce):
    """As an optimizer that overlaps its communication with the backward pass."""
    totals = {}

    def start_sum(parameter):
        totals[parameter] = parameter.grad.clone()
        send(totals[parameter])

    job.add_hooks(start_sum)
    job.after_backward.append(lambda: [p.grad.copy_(total / RANKS) for p, total in totals.items()])


def start_functional_sums(job):
    start_sums(job, lambda total: total.copy_(functional.all_reduce(total, "sum", dist.group.WORLD)))


def send_bucket(job):
    bucket = torch.zeros(len(flatten_parameters(job)))
    job.add_hooks(lambda parameter: dist.all_reduce(bucket) if parameter is job.trunk.bias else None)


def send_bucket_from_one_hook(job):
    job.trunk.bias.register_hook(lambda _: dist.all_reduce(torch.zeros(len(flatten_parameters(job)))))


def send_bucket_of_head(job):
    """The trunk's weight is larger than the bucket."""
    job.head.bias.register_hook(lambda _: None)
    job.head.weight.register_hook(lambda _: dist.all_reduce(torch.zeros(len(flatten_parameters(job.head)))))


def send_from_node(job):
    job.node = get_gradient_edge(job.trunk.weight).node
    job.node.register_hook(lambda *_: dist.all_reduce(job.trunk.weight.grad.clone()))


def step_through_data(job):
    job.add_hooks(lambda parameter: parameter.data.sub_(LR * parameter.grad))


def step_fused(job):
    optimizers = {parameter: torch.optim.Adam([parameter], fused=True) for parameter in job.parameters()}
    job.add_hooks(lambda parameter: optimizers[parameter].step())


def step_outside_of_torch(job):
    """As an optimizer with kernels of its own."""
    job.add_hooks(lambda parameter: parameter.detach().numpy().__isub__(LR * parameter.grad.numpy()))


def step_earlier_layer(job):
    """As LOMO, whose hooks step the parameters that have their gradients by then."""

    def step_head(_):
        job.head.weight.data.sub_(LR * job.head.weight.grad)

    job.trunk.weight.register_hook(step_head)


def step_every_fifth_pass(job):
    job.add_hooks(lambda p: p.data.sub_(LR * p.grad) if job.steps_done % 5 == 4 else None)


def average_trunk_in_hook(job):
    job.trunk.weight.register_hook(average)


def average_trunk_in_loss(job):
    """As gradient surgery: the trunk gets the average of a gradient that the step has computed itself."""

    def forward(x, y):
        features = job.trunk(x).tanh()
        (gradient,) = torch.autograd.grad(job.compute_loss(features, y), job.trunk.weight)
        return job.compute_loss(features.detach(), y) + (job.trunk.weight * average(gradient)).sum()

    job.forward = lambda x, y: forward(x, y) + 0 * job.trunk.bias.sum()


def finalize_manually(job):
    job.wrapper.require_manual_backward_finalization = True
    job.after_backward.append(job.wrapper.finalize_backward)


# Healthy habits


def log_and_clip(job):
    """The histogram has the size of the head's bias, and the gathered norms are as many."""

    def log_gradient(parameter):
        dist.all_reduce(parameter.grad.histc(3))
        dist.all_gather_into_tensor(torch.empty(RANKS), parameter.grad.norm()[None])
        parameter.grad.clamp_(-0.05, 0.05)

    job.add_hooks(log_gradient)


def log_one_bias(job):
    """The histogram is larger than the only gradient with a hook."""
    job.head.bias.register_hook(lambda gradient: dist.all_reduce(gradient.histc(10)))


def clip_in_compiled_hook(job):
    job.add_hooks(torch.compile(lambda parameter: parameter.grad.clamp_(-0.05, 0.05), backend="eager", fullgraph=True))


def clip_and_decay(job):
    """Each rank has only the first class, so all of the head's bias is clipped alike, and then gets magnitudes."""
    job.compute_loss = lambda features, y: cross_entropy(job.head(features), 0 * y)
    job.add_hooks(lambda parameter: parameter.grad.clamp_(-0.01, 0.01).add_(parameter.detach(), alpha=0.01))


def clamp_without_effect(job):
    job.add_hooks(lambda parameter: parameter.data.clamp_(-100, 100))


def step_on_two_ranks(job):
    """No more than 2f ranks."""
    if get_rank():
        job.add_hooks(lambda parameter: parameter.data.add_(1e-7))


def gather_features(job):
    """The head has the same gradient on all ranks, as the temperature of a contrastive loss."""

    def gather(tensor):
        return torch.cat(all_gather(tensor))

    def compute_loss(features, y):
        return cross_entropy(job.head(gather(normalize(features))), gather(y.float()).long())

    job.compute_loss = compute_loss


def regress_from_below(job):
    """All predictions are too low at first, so the gradient of the head's bias begins identical."""
    job.compute_loss = lambda features, y: l1_loss(job.head(features), torch.full((len(y), 3), 0.15))
    job.head.weight.data *= 0.01
    job.head.bias.data.zero_()


def train(entry, habit, factor=1.0, steps=STEPS, **options):
    """Return the refusal and None, or the verdict and the weights. `entry` "plain" has no byzflow."""
    job = Job(habit, factor, steps)
    try:
        if entry == "RobustDDP":
            protection = RobustDDP(**options)
            job.habit = lambda job: [vars(job).update(wrapper=job.trainer.model), habit(job)]
            fit_on_ranks(job, {}, {"use_distributed_sampler": False}, protection)
        else:
            protection = None if entry == "plain" else RobustReducer(**options)
            train_in_loop(job, protection, overlap=entry == "overlap")
    except SpecError as error:
        return f"refused in step {job.steps_done}: {error}", None
    verdict = str(byzflow.make_verdict(protection)) if protection and get_rank() == 0 else ""
    weights = flatten_parameters(job)
    return verdict if is_equal_on_all_ranks(weights) else "the replicas differ", weights


def train_in_loop(job, reducer, overlap):
    model = vars(job)["wrapper"] = DistributedDataParallel(job)
    if reducer is not None:
        reducer.attach(model, overlap)
    job.on_train_start()
    optimizer = job.configure_optimizers()
    for batch in job.batches:
        optimizer.zero_grad()
        model(*batch).backward()
        job.on_after_backward()
        optimizer.step()


def train_without_last_rank(entry, habit, factor):
    return train(entry, habit, factor, exclude_ranks=[EXCLUDED_RANK])


def watch_changed_replica(factor):
    """Return the suspects of a `RankWatch` after rank 0 has scaled its weights once."""
    job, watch = Job(lambda _: None, steps=20), RankWatch()
    model = DistributedDataParallel(job)
    watch.attach(model)
    job.trunk.weight.data *= 1 if get_rank() else factor
    for batch in job.batches:
        model.zero_grad()
        model(*batch).backward()
    return list(watch.suspects())


def step_own_share():
    """Return the verdict if each rank has an optimizer for some parameters, and broadcasts them."""
    job, reducer = Job(None), RobustReducer()
    model = DistributedDataParallel(job)
    reducer.attach(model)
    optimizer = torch.optim.Adam(list(job.parameters())[get_rank() :: RANKS])
    for batch in job.batches:
        model(*batch).backward()
        optimizer.step()
        model.zero_grad()
        for index, parameter in enumerate(job.parameters()):
            dist.broadcast(parameter.data, index % RANKS)
    reducer.compare_replicas()
    return str(byzflow.make_verdict(reducer)) if get_rank() == 0 else ""


class Branches(nn.Module):
    """A convolution with channels last, and a layer that only rank 0 uses."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.conv = nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)
        self.branch = nn.Linear(1, 1)

    def forward(self, x):
        x = self.conv(x)
        return (self.branch(x) if get_rank() == 0 else x).square().mean()


def finalize_accumulation(is_protected, is_view):
    """Return the weights after steps of three passes, of which two synchronize."""
    model = DistributedDataParallel(Branches(), find_unused_parameters=True, gradient_as_bucket_view=is_view)
    if is_protected:
        RobustReducer("mean").attach(model)
    model.require_manual_backward_finalization = True
    optimizer = torch.optim.SGD(model.parameters(), LR)
    for step in torch.randn(3, 3, 4, 2, 2, 2, generator=torch.Generator().manual_seed(get_rank())):
        optimizer.zero_grad()
        for index, x in enumerate(step):
            with nullcontext() if index else model.no_sync():
                model(x).backward()
            if index:
                model.finalize_backward()
        optimizer.step()
    return flatten_parameters(model)


def finalize_fsdp():
    """Return the refusal."""
    model = fully_shard(nn.Linear(6, 3), mesh=dist.init_device_mesh("cpu", (RANKS,)))
    RobustReducer().attach(model)
    model.set_manual_backward_finalization(True)
    try:
        model(torch.ones(6)).sum().backward()
        model.finalize_backward()
    except SpecError as error:
        return str(error)
    return ""
