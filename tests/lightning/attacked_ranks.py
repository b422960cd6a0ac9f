"""Scenarios of `AttackedDDP` on four ranks."""

import logging
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar
from unittest import mock

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import byzflow
from byzflow.errors import ByzflowError, NotEnoughSenders, SpecError
from byzflow_attacks.poisoned_data import label_flip
from byzflow_lightning import AttackedDDP, RankWatch, RobustDDP, VirtualWorkers
from byzflow_lightning.reducer.exchange.rank_history import list_excluded_rows
from tests.lightning.ddp_scenarios import capture_log_lines
from tests.lightning.rank_training import QUIET_OPTIONS, get_rank, make_float16_options, make_shared_folder

RANKS = 4
CLASSES = 3


def make_data(count=128):
    generator = torch.Generator().manual_seed(1)
    labels = torch.arange(count) % CLASSES
    images = torch.rand(count, 2, 6, 6, generator=generator) / 2
    images[torch.arange(count), :, labels] += 0.4
    images[:, 0, 3, 0] = 1  # the largest value, which a trigger takes
    return TensorDataset(images, labels)


class Classifier(pl.LightningModule):
    def __init__(self, variant="plain"):
        super().__init__()
        torch.manual_seed(0)
        self.variant = variant
        self.features = nn.Sequential(nn.Conv2d(2, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten())
        self.head = nn.Linear(64, CLASSES)
        if variant == "unused":
            self.spare = nn.Linear(CLASSES, CLASSES)
        if variant == "channels last":
            self.to(memory_format=torch.channels_last)
        self.automatic_optimization = variant != "manual"

    def forward(self, images):
        features = self.features(images)
        if self.variant == "reentrant":
            return checkpoint(self.head, features, use_reentrant=True)
        scores = self.head(features)
        if self.variant == "dict" and not self.training:
            return {"scores": scores}
        if self.variant == "unused" and self.global_rank == 1:
            return self.spare(scores)
        return scores

    def training_step(self, batch, index):
        if self.variant == "failing" and self.global_rank == 1 and index == 1:
            raise ValueError("a bad batch")
        loss = cross_entropy(self(batch[0]), batch[1])
        if self.variant == "manual":
            self.optimizers().zero_grad()
            self.manual_backward(loss)
            self.optimizers().step()
        return loss

    def validation_step(self, batch, index):
        scores = self.head(self.features(batch[0]))
        self.log("accuracy", (scores.argmax(1) == batch[1]).float().mean(), sync_dist=True)

    def setup(self, stage):
        self.head.requires_grad_(self.variant != "unfrozen")

    def on_fit_start(self):
        self.head.requires_grad_()

    def configure_optimizers(self):
        return torch.optim.SGD(reversed(list(self.parameters())), 0.1)


def fit(callbacks, variant="plain", steps=3, validates=False, ckpt_path=None, **options):
    module = Classifier(variant)
    ddp = DDPStrategy(find_unused_parameters=variant == "unused", static_graph=variant == "static", bucket_cap_mb=1e-4)
    options = QUIET_OPTIONS | {"strategy": ddp, "limit_val_batches": 1.0 if validates else 0} | options
    trainer = pl.Trainer(accelerator="cpu", devices=RANKS, max_steps=steps, callbacks=callbacks, **options)
    loader = DataLoader(make_data(), 8, shuffle=True)
    if variant == "ordered":  # Lightning shuffles a resumed epoch in another order
        loader = DataLoader(make_data(), 8, sampler=DistributedSampler(make_data(), shuffle=False))
    trainer.fit(module, loader, DataLoader(make_data(), 8), ckpt_path=ckpt_path)
    return trainer


def flatten(arrays):
    return torch.cat([array.detach().float().flatten() for array in arrays])


class GradientLog(pl.Callback):
    """Notes the true gradients of all ranks in each step, as autograd computes them, and the reduced one."""

    def on_train_start(self, trainer, module):
        self.steps = []
        self.own = {name: torch.zeros(p.shape) for name, p in module.named_parameters()}
        scaler = getattr(trainer.precision_plugin, "scaler", None)

        def add_gradient(name, gradient):
            if gradient is not None:
                self.own[name] += gradient.float() / (scaler.get_scale() if scaler else 1)

        for name, parameter in module.named_parameters():
            parameter.register_hook(lambda gradient, name=name: add_gradient(name, gradient))

    def on_before_optimizer_step(self, trainer, module, optimizer):
        rows = [None] * RANKS
        dist.all_gather_object(rows, self.own)
        self.steps.append((rows, flatten(parameter.grad for parameter in module.parameters())))
        for gradient in self.own.values():
            gradient.zero_()


def measure_reduction_errors(attack, attackers, aggregator, variant, setting):
    """Return each step's distance to the aggregate of the attack on the true gradients, and to that without it."""
    options = {
        "float32": {},
        "accumulation": {"accumulate_grad_batches": 2},
        "bfloat16": {"precision": "bf16-mixed"},
        "bfloat16 weights": {"precision": "bf16-true"},
        "loss scale": make_float16_options() | {"accumulate_grad_batches": 2},
    }[setting]
    log = GradientLog()
    callbacks = [AttackedDDP(attack, ranks=attackers), log]
    if aggregator:
        callbacks.insert(len(attackers) - 1, RobustDDP(aggregator))  # before or after the attack
    fit(callbacks, variant, **options)
    operator = byzflow.parse(attack, f=len(attackers))
    aggregate = byzflow.parse(aggregator or "mean")
    errors = []
    state = {}
    center = {}
    for step, (rows, reduced) in enumerate(log.steps):
        if not reduced.isfinite().all():  # the loss scale has overflowed
            continue
        honest = [row for rank, row in enumerate(rows) if rank not in attackers]
        extras = {"own": [rows[rank] for rank in attackers]}
        if "against" in operator.accepts:
            extras |= {"against": aggregate, "against_state": state}
        if "center" in operator.accepts:
            extras |= center
        if "round" in operator.accepts:
            extras["round"] = step
        result = aggregate.explain([*honest, *operator(honest, **extras)], **state)
        unattacked = flatten(aggregate(rows, **state).values())
        state = result.state
        center = {"center": result.value}
        errors.append([float(reduced.dist(x) / x.norm()) for x in (flatten(result.value.values()), unattacked)])
    return errors


def run_each_attack(specs):
    """Return the refusal of each attack, or whether it has changed a protected training."""
    healthy = flatten(fit([RobustDDP()], steps=2).model.parameters())
    outcomes = {}
    for spec in specs:
        log = GradientLog()
        try:
            trainer = fit([AttackedDDP(spec, ranks=[3]), RobustDDP(), log], steps=2)
            outcomes[spec] = not torch.equal(flatten(trainer.model.parameters()), healthy)
        except (SpecError, NotEnoughSenders) as error:
            outcomes[spec] = str(error)
            assert not getattr(log, "steps", None)
    return outcomes


@dataclass(frozen=True)
class Spy(byzflow.Attack, byzflow.Mixing):
    """Sends a large gradient, and notes the aggregator's state."""

    name: ClassVar[str] = "spy"
    calls: ClassVar[list] = []

    def weights(self, gram, *, against=None, against_state=None, round=0):
        self.calls.append((against, against_state, gram.n))
        return -50 * gram.mean_of(range(gram.n))


def spy_on_aggregator(setting):
    """Return the aggregator's name, the place of the excluded sender in its last state, and the honest counts."""
    Spy.calls.clear()
    options = make_float16_options() if setting == "loss scale" else {}
    fit([AttackedDDP(Spy(f=1), ranks=[0]), RobustDDP()], "failing", steps=24, **options)
    if get_rank():
        return None
    against, state, _ = Spy.calls[-1]
    return against.name, list(list_excluded_rows(against, state)), sorted({count for *_, count in Spy.calls})


def resume(attack, is_robust):
    """Return the distances of two resumed runs to an unbroken one: with the attack's state, and without."""

    def make_callbacks():
        return [AttackedDDP(attack, ranks=[1, 3])] + [RobustDDP("median")] * is_robust

    whole = flatten(fit(make_callbacks(), "ordered", steps=-1, max_epochs=2).model.parameters())
    path = Path(make_shared_folder(), "last.ckpt")
    fit(make_callbacks(), "ordered", steps=-1, max_epochs=1).save_checkpoint(path)
    assert len(torch.load(path, weights_only=True)["callbacks"]) == 1
    resumed = flatten(fit(make_callbacks(), "ordered", steps=-1, max_epochs=2, ckpt_path=path).model.parameters())
    with mock.patch.object(AttackedDDP, "load_state_dict"):
        forgetful = flatten(fit(make_callbacks(), "ordered", steps=-1, max_epochs=2, ckpt_path=path).model.parameters())
    return float(resumed.dist(whole)), float(forgetful.dist(whole))


def flip_labels(batch):
    return batch[0], label_flip(batch[1], CLASSES)


def poison_batches(attack, variant, is_robust):
    """Return the last validation, and the log."""
    poison = None if attack else flip_labels
    callbacks = [AttackedDDP(attack, ranks=[1, 2, 3], poison=poison)] + [RobustDDP("mean")] * is_robust
    with mock.patch.object(logging.getLogger("byzflow_lightning"), "warning") as warning:
        trainer = fit(callbacks, variant, steps=40, validates=True)
    assert "training_step" not in vars(trainer.strategy) | vars(trainer.model)
    lines = [call.args[0] % call.args[1:] for call in warning.call_args_list]
    return {name: float(value) for name, value in trainer.callback_metrics.items()}, lines


def summarize(attack, attackers, defence, validates, excluded=()):
    """Return the last line of the log."""
    callbacks = [AttackedDDP(attack, ranks=attackers, poison=None if attack else flip_labels)]
    with capture_log_lines() as lines:
        fit(callbacks + [RobustDDP(defence, exclude_ranks=excluded)] * bool(defence), steps=16, validates=validates)
    return lines[-1] if lines else None


class AlwaysZero(pl.LightningModule):
    def forward(self, x):
        return torch.tensor([1.0, 0.0]).expand(len(x), 2)

    def validation_step(self, batch, index):
        pass


def make_validator(*callbacks):
    return pl.Trainer(accelerator="cpu", devices=RANKS, strategy="ddp", callbacks=list(callbacks), **QUIET_OPTIONS)


def measure_certain_success(is_robust):
    """The ranks get 4, 3, 3 and 3 samples of another class than the target."""
    loader = DataLoader(TensorDataset(torch.rand(32, 8), (torch.arange(32) < 13).long()), 2)
    trainer = make_validator(AttackedDDP("backdoor", ranks=[1]), *[RobustDDP()] * is_robust)
    with capture_log_lines() as lines:
        return trainer.validate(AlwaysZero(), loader, verbose=False)[0]["attack_success"], lines


def validate_checkpoint(is_robust):
    """Return the largest input in a later validation on darker images, and the log."""
    path = Path(make_shared_folder(), "attacked.ckpt")
    fit([AttackedDDP("backdoor", ranks=[1])]).save_checkpoint(path)
    images, labels = make_data().tensors
    module, largest = Classifier(), []
    module.register_forward_pre_hook(lambda _, inputs: largest.append(float(inputs[0].max())))
    trainer = make_validator(AttackedDDP("backdoor", ranks=[1]), *[RobustDDP()] * is_robust)
    with capture_log_lines() as lines:
        trainer.validate(module, DataLoader(TensorDataset(images / 2, labels), 8), path, verbose=False)
    assert "load_checkpoint" not in vars(trainer.strategy)
    return max(largest), lines


def run_unusual_job(attack, variant):
    """Return the steps and the metrics of a protected job whose rank 1 attacks, and its log."""
    with mock.patch.object(logging.getLogger("byzflow_lightning"), "warning") as warning:
        trainer = fit([AttackedDDP(attack, ranks=[1]), RobustDDP()], variant, steps=4, validates=True)
    return trainer.global_step, list(trainer.callback_metrics), [str(call.args) for call in warning.call_args_list]


def compare_with_simulation():
    """Return the distance of the models of real ranks and of simulated workers, and both verdicts' suspects."""
    batches = list(DataLoader(make_data(), 8))
    results = []
    for is_real in True, False:
        module = Classifier()
        module.features[1] = nn.Identity()
        if is_real:
            callbacks = [RobustDDP(exchangeable=True), AttackedDDP("ipm(tau=5)", ranks=[0])]
            loader = DataLoader(batches[get_rank() :: RANKS], None)
        else:
            callbacks = [VirtualWorkers(n=4, f=1, attack="ipm(tau=5)", aggregator="auto", momentum=0)]
            loader = DataLoader(make_data(), 32)
        options = QUIET_OPTIONS | {"strategy": "ddp", "devices": RANKS, "limit_val_batches": 0}
        options["use_distributed_sampler"] = False
        pl.Trainer(accelerator="cpu", max_steps=20, callbacks=callbacks, **options).fit(module, loader)
        verdict = byzflow.make_verdict(callbacks[0])
        results.append((flatten(module.parameters()), verdict and [finding.evidence for finding in verdict.findings]))
    return float(results[0][0].dist(results[1][0])), results[0][1], results[1][1]


@dataclass(frozen=True)
class Fragile(byzflow.Attack, byzflow.Mixing):
    """Fails from a round on."""

    name: ClassVar[str] = "fragile"
    rounds: int = 0

    def weights(self, gram, *, round=0):
        if round >= self.rounds:
            raise KeyError("no such layer")
        return gram.mean_of(range(gram.n))


def make_mistake(mistake):
    """Return the error of each rank, with the number of steps before it."""
    attack = AttackedDDP("ipm", ranks=[3])
    log = GradientLog()
    callbacks, options = {
        "rank": ([AttackedDDP("ipm", ranks=[4])], {}),
        "all ranks": ([AttackedDDP("ipm", ranks=range(4))], {}),
        "too few honest": ([AttackedDDP("opt_alie", ranks=[1, 2, 3])], {}),
        "manual": ([attack], {"variant": "manual"}),
        "watch": ([attack, RankWatch()], {}),
        "twice": ([attack, AttackedDDP("alie", ranks=[2])], {}),
        "broken attack": ([AttackedDDP(Fragile(f=1), ranks=[3])], {}),
        "late failure": ([AttackedDDP(Fragile(f=1, rounds=2), ranks=[3]), RobustDDP()], {}),
    }[mistake]
    outcome = None
    try:
        fit([*callbacks, log], **options)
    except ByzflowError as error:
        outcome = str(error), len(getattr(log, "steps", ()))
    outcomes = [None] * RANKS
    dist.all_gather_object(outcomes, outcome)
    return outcomes
