"""RobustDDP and RobustReducer on three ranks. Each figure is a list with the value of each rank."""

from unittest import mock

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode

import byzflow
from byzflow_lightning import RobustDDP, RobustReducer

from .lightning_tools import Slope, make_loader, make_trainer
from .tools import program, run_on_ranks

GRADIENTS = [(1.0, 0.5), (1.4, 0.1), (-30.0, 20.0)]


class Watched(Slope):
    def __init__(self):
        super().__init__(size=2)
        self.norm = torch.nn.BatchNorm1d(2, affine=False)

    def training_step(self, batch, index):
        self.norm(batch)
        for name in ("mean", "sum"):
            self.log(name, batch[0, 0], on_step=False, on_epoch=True, reduce_fx=name, sync_dist=True)
        return self(batch)


class Failing(Slope):
    def training_step(self, batch, index):
        if self.global_rank == 2:
            raise RuntimeError("this rank fails")
        return self(batch)


def fit(module, callback, gradient, **options):
    """Take two steps, in which this rank has this gradient."""
    ranks = {"strategy": "ddp", "devices": 3, "use_distributed_sampler": False}
    trainer = make_trainer(max_epochs=1, callbacks=[callback], **ranks, **options)
    trainer.fit(module, make_loader([gradient] * 4, batch_size=2))
    metrics = {name: value for name, value in trainer.callback_metrics.items() if name in ("mean", "sum")}
    return {"w": module.w, "rejected": callback.reducer.audit.rejected, "metrics": metrics}


def collect_figures(function):
    ranks = run_on_ranks(function)
    return {name: [figures[name] for figures in ranks] for name in ranks[0]}


@program
def ddp_aggregates_gradients_metrics_and_buffers():
    def train(rank):
        module, gradient = Watched(), GRADIENTS[rank]
        return {
            "f=1": fit(module, RobustDDP(f=1), gradient),
            "running mean": module.norm.running_mean,
            "mean": fit(Slope(size=2), RobustDDP("mean"), gradient),
            "clipping comes last": fit(Slope(size=2), RobustDDP("mean"), gradient, gradient_clip_val=1.0),
            "accumulation": fit(Slope(size=2), RobustDDP("median", f=1), gradient, accumulate_grad_batches=2),
            "monitored": fit(Slope(size=2), RobustDDP("monitored_mean", f=1), gradient),
            "momentum": fit(Slope(size=2), RobustDDP("momentum | median", f=1), gradient),
        }

    return collect_figures(train)


@program
def ddp_rejects_broken_ranks():
    def train(rank):
        gradient = [1.0, 3.0, torch.nan][rank]
        return {
            "NaN, mean": fit(Slope(), RobustDDP("mean"), gradient),
            "NaN votes for no change": fit(Slope(), RobustDDP("median", f=1), gradient),
            "error": fit(Failing(), RobustDDP("median", f=1), rank + 1.0),
        }

    return collect_figures(train)


def attach(reducer, **options):
    module = Slope(size=2)
    model = DistributedDataParallel(module)
    reducer.attach(model, **options)
    return module, model, module.configure_optimizers()


@program
def reducer_aggregates_in_backward():
    def train(rank):
        figures, batch = {}, torch.tensor([GRADIENTS[rank]])
        for name, options in {"default": {}, "overlap": {"overlap": True}}.items():
            module, model, optimizer = attach(RobustReducer(f=1), **options)
            model(batch).backward()
            figures[name] = module.w.grad.clone()

        module, model, optimizer = attach(reducer := RobustReducer("mean"))
        model(batch).backward()
        torch.nn.utils.clip_grad_norm_(module.parameters(), 1.0)
        figures["weights"] = reducer.reduce(optimizer).weights
        figures["clipped before reduce"] = module.w.grad.clone()

        optimizer.zero_grad()
        reducer.has_usable_gradient = rank != 2
        model(batch).backward()
        figures["an unusable batch"] = module.w.grad.clone()

        module, model, optimizer = attach(RobustReducer("median", f=1))
        model(batch).backward()
        model(torch.tensor([GRADIENTS[rank - 1]])).backward()
        figures["median of sums"] = module.w.grad.clone()
        optimizer.step()

        optimizer.zero_grad()
        model(batch * torch.nan).backward()
        optimizer.step()
        return figures | {"w after a step without gradients": module.w}

    return collect_figures(train)


class Marking(Watched):
    def __init__(self):
        super().__init__()
        self.register_buffer("mark", torch.zeros(2))

    def training_step(self, batch, index):
        self.mark.copy_(batch[0].abs())
        return super().training_step(batch, index)


@program
def options_give_the_results_of_version_0_1():
    def train(rank):
        figures, gradient = {}, GRADIENTS[rank]
        for buffers in ("select", "median"):
            fit(module := Marking(), RobustDDP(f=1, buffers=buffers), gradient)
            figures[buffers] = module.mark
        for place in ("backward", "reduce"):
            module, model, optimizer = attach(reducer := RobustReducer("mean", aggregate_in=place))
            model(torch.tensor([gradient])).backward()
            torch.nn.utils.clip_grad_norm_(module.parameters(), 1.0)
            reducer.reduce(optimizer)
            figures[place] = module.w.grad.clone()
        return figures

    return collect_figures(train)


class FaultyDevice(TorchDispatchMode):
    def __init__(self, factor):
        super().__init__()
        self.factor = factor

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = operator(*args, **(kwargs or {}))
        return result * self.factor if operator == torch.ops.aten.addmm.default else result


@program
def a_replay_within_rounding_makes_a_rank_only_unusual():
    def train(rank):
        torch.manual_seed(0)
        model = DistributedDataParallel(torch.nn.Linear(4, 4))
        reducer = RobustReducer("auto", f=1, replay_every=1)
        reducer.attach(model, overlap=True)
        for _ in range(3):
            with FaultyDevice(1.000001 if rank == 1 else 1.0):
                model(torch.randn(4, 4)).square().mean().backward()
        findings = byzflow.make_verdict(reducer).findings if rank == 0 else []
        return {"rejected": list(reducer.audit.rejected), "kinds": [finding.kind for finding in findings]}

    return collect_figures(train)


@program
def auto_excludes_a_device_at_its_second_different_replay():
    def train(rank):
        torch.manual_seed(0)
        model = DistributedDataParallel(torch.nn.Linear(4, 4))
        reducer = RobustReducer("auto", f=1, replay_every=1)
        reducer.attach(model, overlap=True)
        rejected = []
        for _ in range(3):
            with FaultyDevice(1.01 if rank == 1 else 1.0):
                model(torch.randn(4, 4)).square().mean().backward()
            rejected.append(list(reducer.audit.rejected))
        return {"rejected": rejected}

    return collect_figures(train)


@program
def ranks_that_are_not_exchangeable_are_only_clipped():
    def train(rank):
        callback = RobustDDP("monitored_mean(exchangeable=false)", f=1)
        told = RobustDDP("auto", f=1, exchangeable=False)
        return {"named": fit(Slope(size=2), callback, GRADIENTS[rank]), "told": fit(Slope(size=2), told, (1.0, 0.5))}

    return collect_figures(train)


@program
def an_exclusion_ends_on_another_host():
    def run(host, gradient, steps, state=None):
        with mock.patch("socket.gethostname", return_value=host):
            _, model, optimizer = attach(reducer := RobustReducer("monitored_mean", f=1), overlap=True)
        if state is not None:
            reducer.load_state_dict(state)
        for _ in range(steps):
            optimizer.zero_grad()
            model(torch.tensor([gradient])).backward()
        return reducer

    def train(rank):
        state = run("old", GRADIENTS[rank], 20).state_dict()
        return {host: run(host, GRADIENTS[0], 1, state).audit.weights for host in ("old", "new")}

    return collect_figures(train)


@program
def rank_0_has_the_verdict():
    def train(rank):
        fit(Slope(), callback := RobustDDP("median", f=1), [1.0, 3.0, torch.nan][rank])
        verdict = byzflow.make_verdict(callback)
        if verdict is None:
            return {"verdict": None}
        suspects = [name.partition(" (")[0] for name in verdict.suspects]  # without the host
        return {"verdict": [verdict.unit, verdict.participants, suspects]}

    return collect_figures(train)


@program
def ddp_matches_buffers_by_name():
    def train(rank):
        module = Slope(size=2)
        for name, value in sorted({"gain": 2.0, "offset": -1.0}.items(), reverse=rank > 0):
            module.register_buffer(name, torch.tensor(value))
        fit(module, RobustDDP(), GRADIENTS[0])
        return {"gain": module.gain, "offset": module.offset}

    return collect_figures(train)


class Scaled(Slope):
    """Rank 0 alone sets the scale, and averages the weights."""

    def __init__(self):
        super().__init__(size=2)
        self.register_buffer("scale", torch.ones(2))
        self.register_buffer("average", torch.zeros(2))

    def on_train_start(self):
        if self.global_rank == 0:
            self.scale.fill_(4.0)

    def training_step(self, batch, index):
        return self(batch / self.scale)

    def on_train_batch_end(self, outputs, batch, index):
        if self.global_rank == 0:
            self.average.lerp_(self.w.detach(), 0.5)


@program
def rank_0_sets_a_buffer_for_all_and_keeps_its_average():
    def train(rank):
        fit(module := Scaled(), RobustDDP(), GRADIENTS[0])
        return {"w": module.w, "scale": module.scale, "average": module.average if rank == 0 else None}

    return collect_figures(train)
