"""A peer whose LightningModule is trained by a Trainer of its own."""

import weakref
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from byzflow.aggregation.state import hash_tensors
from byzflow.common.arrays.numerics import is_finite
from byzflow.common.arrays.state_tree import decode_state_tree, encode_state_tree
from byzflow.errors import DataError, ModelError, SpecError, format_error
from byzflow.federation.nodes import LearnerNode
from byzflow.learning.learner import Learner
from byzflow.learning.model_vector import check_finite
from byzflow_lightning import internals
from byzflow_lightning.ddp.hooks import Method, wrap_method
from byzflow_lightning.ddp.scores.monitors import add_robust_copies
from byzflow_lightning.flower.silent_trainers import TrainerFactory, discard_output, silence
from byzflow_lightning.gossip.simulation.paused_fit import PausedFit, find_loader_generators, is_datamodule
from byzflow_lightning.virtual_workers.worker_step import preserve_training_modes

PAIR_BATCH_SIZE = 64


class FitFailed(ModelError):
    """Raised in each round of a peer whose Trainer has ended with an error."""


@dataclass
class FitPlan:
    """The settings that the Trainers of all peers share."""

    trainers: TrainerFactory
    steps: int  # of a round
    rounds: int | None = None  # of the whole run, if they are set before it starts
    saves_state: bool = False  # whether the run has checkpoints, or restarts peers


class TrainerPeer(LearnerNode):
    """A node whose rounds are the consecutive parts of one `Trainer.fit` on a copy of a LightningModule.

    Its `learner` holds the module and evaluates it. A step whose gradients hold NaN or Inf is skipped, so that one bad
    batch does not spoil the optimizer's state for ever.
    """

    def __init__(self, module: nn.Module, data: Any, plan: FitPlan, test: Any, seed: int) -> None:
        self._template, self._data, self._plan, self._seed = module, _make_loader(data), plan, seed
        self._generators = [(generator, generator.get_state()) for generator in find_loader_generators(self._data)]
        super().__init__(self._start_fit(None), test=test)
        if plan.saves_state:
            self.state()  # a state that cannot be saved ends the run before its first round

    def _start_fit(self, state: Mapping[str, Any] | None) -> Learner:
        """Set up a fit on a new copy of the module, and return the learner that holds this copy."""
        module, plan = deepcopy(self._template), self._plan
        for generator, first_state in self._generators:
            generator.set_state(first_state)
        with silence():
            trainer = plan.trainers.make_trainer(module)
        if type(trainer.strategy).__name__ != "SingleDeviceStrategy":
            hint = "remove strategy, devices and num_nodes from trainer"
            raise SpecError(f"a peer trains on one device, got {type(trainer.strategy).__name__}: {hint}")
        if self._seed:  # the seed is the peer's number, and only the first one writes, as rank 0 does in DDP
            discard_output(trainer, module)
        add_robust_copies(trainer)
        planned_steps = plan.rounds and plan.rounds * plan.steps
        fit = PausedFit(trainer, module, self._data, self._seed, planned_steps, state)
        try:
            learner = Learner(module, [], local_steps=plan.steps, seed=self._seed)
        except BaseException:
            fit.abort()
            raise
        _track_optimizer_steps(trainer, learner)
        self._fit, self._parameters = fit, list(module.parameters())
        weakref.finalize(self, fit.abort).atexit = False
        return learner

    def half_step(self) -> Tensor:
        """Return the model (d,) after the steps of a round. The weights stay as they were, until `adopt`."""
        module, start = self.learner.module, self.get_parameters()
        buffers = {name: buffer.clone() for name, buffer in module.named_buffers() if buffer.is_floating_point()}
        skipped = self.learner.skipped
        try:
            self._fit.train(self._plan.steps)
            if {id(parameter) for parameter in module.parameters()} != set(map(id, self._parameters)):
                self._fit.abort()
                self._fit.failure = ModelError("the module replaced parameters while it trained: build them in setup()")
                raise self._fit.failure
            model = self.get_parameters()
        except Exception as error:
            if self._fit.failure is None:
                raise
            raise FitFailed(f"its Trainer has stopped: {format_error(error)}") from error
        finally:
            self._write_parameters(start)
        if self.learner.skipped > skipped or not is_finite(model):
            for name, buffer in module.named_buffers():
                if name in buffers and not is_finite(buffer) and is_finite(buffers[name]):
                    buffer.data.copy_(buffers[name])
        return model if is_finite(model) else start

    def get_parameters(self) -> Tensor:
        """Return a copy of the model (d,). Its order stays the same if a callback renames or moves parameters."""
        return torch.cat([parameter.detach().flatten() for parameter in self._parameters]).cpu()

    def set_parameters(self, vector: Tensor) -> None:
        """Set the model to a flat vector (d,). Raises ModelError for another shape, NonFiniteRows for NaN or Inf."""
        if vector.shape != (size := sum(parameter.numel() for parameter in self._parameters),):
            raise ModelError(f"this model needs a vector of {size} numbers, got the shape {tuple(vector.shape)}")
        check_finite(vector.to(self._parameters[0].dtype))
        self._write_parameters(vector)

    @torch.no_grad()
    def _write_parameters(self, vector: Tensor) -> None:
        parts = torch.split(vector, [parameter.numel() for parameter in self._parameters])
        for parameter, part in zip(self._parameters, parts, strict=True):
            parameter.copy_(part.view(parameter.shape))

    def set_lr(self, lr: float) -> None:
        for optimizer in self._fit.trainer.optimizers:
            for group in optimizer.param_groups:
                group["lr"] = lr

    def samples(self) -> float:
        """Return the number of samples in its data; 1 if the data has no length."""
        dataset = getattr(self._data, "dataset", None)
        if is_datamodule(self._data) or self._data is None:
            dataset = getattr(internals.get_data_source(self._fit.trainer.fit_loop).dataloader(), "dataset", None)
        return float(len(dataset)) if hasattr(dataset, "__len__") else 1.0  # type: ignore[arg-type]

    def loss_of(self, model: Tensor) -> float:
        """Return the loss of another model (d,) on the last batch, for aggregators such as `ubar`."""
        original = self.get_parameters()
        try:
            self._write_parameters(model)
            with preserve_training_modes(self.learner.module), self._fit.trainer.precision_plugin.train_step_context():
                return self.learner.loss(self.learner.last_batch)
        finally:
            self._write_parameters(original)

    def digest(self) -> str:
        return hash_tensors(dict(self.learner.module.named_parameters()))

    def evaluate(self) -> dict[str, float]:
        """Return the metrics of `forward` on the test data."""
        if self.test is None:
            return {}
        with preserve_training_modes(self.learner.module):
            return self.learner.evaluate(_move_test_data(self.test, self._parameters[0], self._fit.trainer))

    def finish(self) -> None:
        """End the fit with its last hooks, such as `on_train_end`."""
        self._fit.finish()

    def state(self) -> dict[str, Any]:
        """Return the state from which a restarted peer continues. Raises CheckpointError if it needs pickle."""
        module, fit = self.learner.module, self._fit.state()
        saved = fit["checkpoint"]["state_dict"]
        buffers = {name: buffer for name, buffer in module.named_buffers() if name not in saved}
        return {
            "fit": {name: encode_state_tree(part, name) for name, part in fit.items()},
            "buffers": encode_state_tree(buffers),
            "steps": self.learner.steps,
            "skipped": self.learner.skipped,
        }

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`, or from the state of a peer without a Trainer."""
        if "fit" in state:
            fit = {name: decode_state_tree(part) for name, part in state["fit"].items()}
            buffers = decode_state_tree(state["buffers"])
        else:
            fit = self._convert_learner_state(state)
            buffers = {name.removeprefix("buffer/"): state[name] for name in state if name.startswith("buffer/")}
        earlier_fit = self._fit
        self.learner = self._start_fit(fit)
        earlier_fit.abort()
        for name, buffer in self.learner.module.named_buffers():
            if name in buffers:
                buffer.data = buffers[name].to(buffer, copy=True)
        self.learner.steps, self.learner.skipped = int(state["steps"]), int(state["skipped"])

    def _convert_learner_state(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return the state of a fit that is as far as this state of a `Learner`. Its optimizers start anew."""
        self.set_parameters(state["vector"])
        fit = deepcopy(self._fit.state())
        loops = fit["checkpoint"]["loops"]["fit_loop"]
        steps, epoch, position = (int(state[name]) for name in ("steps", "epoch", "position"))
        if position == (len(self._data) if hasattr(self._data, "__len__") else None):
            epoch, position = epoch + 1, 0
        batches, epochs = loops["epoch_loop.batch_progress"], loops["epoch_progress"]
        optimizer = loops["epoch_loop.automatic_optimization.optim_progress"]["optimizer"]["step"]
        for progress in (batches, optimizer):
            for name, count in (("total", steps), ("current", position)):
                progress[name].update(dict.fromkeys(progress[name], count))
        for counters in epochs.values():
            begun = epoch + bool(position)
            counters.update(dict.fromkeys(counters, epoch), ready=begun, started=begun)
        loops["epoch_loop.state_dict"][internals.STEPPED_BATCHES_KEY] = steps
        fit["checkpoint"] |= {"epoch": epoch, "global_step": steps}
        return fit | {"fetched": position}


class _BatchList:
    """A list of batches. Lightning would take a plain list for a list of loaders."""

    def __init__(self, batches: Sequence[Any]) -> None:
        self.batches = batches

    def __iter__(self) -> Iterator[Any]:
        return iter(self.batches)

    def __len__(self) -> int:
        return len(self.batches)


def _make_loader(data: Any) -> Any:
    """Return the data in a form in which a Trainer reads the batches that a `Learner` would."""
    match data:
        case (Tensor() as x, Tensor() as y):
            if len(x) != len(y) or not len(x):
                raise DataError(f"a peer needs as many samples as labels, and one at least: got {len(x)} and {len(y)}")
            return DataLoader(TensorDataset(x, y), min(PAIR_BATCH_SIZE, len(x)), shuffle=True, drop_last=True)
        case list() if not any(isinstance(part, DataLoader) for part in data):
            return _BatchList(data)
    return data


def _move_test_data(test: Any, parameter: Tensor, trainer: Any) -> Any:

    def convert_pair(pair: Any) -> Any:
        return trainer.precision_plugin.convert_input(tuple(part.to(parameter.device) for part in pair))

    match test:
        case (Tensor(), Tensor()):
            return convert_pair(test)
        case DataLoader() | list():
            return map(convert_pair, test)
    return test


def _track_optimizer_steps(trainer: Any, learner: Learner) -> None:
    """Keep the learner's last batch and counts up to date, and drop gradients that are not finite."""
    plugin = trainer.precision_plugin

    def note_batch(on_train_batch_start: Method, batch: Any, *arguments: Any) -> None:
        learner.last_batch = batch
        on_train_batch_start(batch, *arguments)

    def drop_nonfinite_gradients(run_hooks: Method, module: Any, optimizer: Any) -> None:
        run_hooks(module, optimizer)  # they may repair the gradients
        learner.steps += 1
        parameters = [p for group in optimizer.param_groups for p in group["params"] if p.grad is not None]
        gradients = (p.grad.coalesce().values() if p.grad.is_sparse else p.grad for p in parameters)
        has_scaler = getattr(plugin, "scaler", None) is not None  # it skips by itself
        if not parameters or not (has_scaler or all(map(is_finite, gradients))):
            learner.skipped += 1
            for parameter in parameters:
                parameter.grad = None

    wrap_method(plugin, internals.BEFORE_STEP_METHOD, drop_nonfinite_gradients)
    wrap_method(trainer.strategy, "on_train_batch_start", note_batch)
