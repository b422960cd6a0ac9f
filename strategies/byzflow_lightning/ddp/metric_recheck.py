"""Lets the other ranks evaluate the validation samples of an outlier, which tells hard samples from a faulty rank.

Each runs the module's validation hooks alone, and then undoes their changes. Callbacks and loggers see nothing of it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from functools import partial
from importlib import import_module
from itertools import islice
from typing import Any

from byzflow_lightning import internals
from byzflow_lightning.ddp.hook_writes import HookWrites
from byzflow_lightning.ddp.hooks import do_nothing, get_unwrapped_method
from byzflow_lightning.ddp.metric_outliers import SIZE
from byzflow_lightning.ddp.metric_states import MetricStates
from byzflow_lightning.ddp.metrics import mark_unsynced
from byzflow_lightning.reducer.agreement import Numbers, Topic
from byzflow_lightning.reducer.fsdp import is_sharded
from byzflow_lightning.reducer.program_collectives import listen_to_collectives
from byzflow_lightning.reducer.replay.side_effects import discard_changes, refuse_collective
from byzflow_lightning.reducer.samplers import describe_datasets, find_distributed_sampler, read_shard, share_datasets

Values = dict[tuple[str, int], float]  # by the name of a metric, and the number of batches before it was computed
HOOKS = (
    "on_validation_epoch_start", "on_validation_batch_start", "validation_step", "on_validation_batch_end",
    "on_validation_epoch_end",
)  # fmt: skip


class Recheck:
    """Evaluates each shard at most once in a validation, and once more for values of `on_validation_epoch_end`."""

    def __init__(self, trainer: Any, states: MetricStates) -> None:
        self._trainer = trainer
        self._loop = trainer.fit_loop.epoch_loop.val_loop
        self._states = states
        self._description: Numbers | None = None
        self._values: dict[tuple[int, bool], Values] = {}  # by the rank, and whether that hook has run
        self.has_run_last_hook = False
        self.note_progress: Callable[[], None] = do_nothing

    def end_validation(self) -> None:
        self._description = None
        self._values = {}
        self.has_run_last_hook = False

    def ask_witnesses(self, name: str, ranks: Collection[int], is_logged: bool) -> dict[int, list[float]]:
        """Return the values that other ranks get from the samples of each rank. All ranks with this metric call it."""
        agreement = self._states.agreement
        if self._description is None:
            self._description = self._describe_loaders()
        if not share_datasets(agreement.exchange(self._description, Topic.SCORES), agreement.f):
            return {}
        key = name, self._loop.batch_progress.current.ready
        runs_last_hook = is_logged and self.has_run_last_hook
        own: Numbers = {}
        for rank in sorted(set(ranks) - {agreement.group.rank()}):
            if self._description and (rank, runs_last_hook) not in self._values:
                self._values[rank, runs_last_hook] = self._evaluate_shard(rank, runs_last_hook)
            values = self._values.get((rank, runs_last_hook), {})
            if key in values:
                own[str(rank)] = values[key]
        reports = list(enumerate(agreement.exchange(own, Topic.SCORES)))
        return {
            rank: [sent[str(rank)] for sender, sent in reports if sender != rank and str(rank) in sent]
            for rank in ranks
        }

    def _describe_loaders(self) -> Numbers:
        """Return {} unless this rank can evaluate the shard of another one by itself."""
        combined = internals.get_combined_loader(self._loop)
        if is_sharded(self._trainer.strategy.model) or not internals.is_sequential(combined):
            return {}
        if any(find_distributed_sampler(loader) is None for loader in combined.flattened):
            return {}
        return describe_datasets(combined.flattened)

    def _evaluate_shard(self, rank: int, runs_last_hook: bool) -> Values:
        trainer = self._trainer
        schedulers = [vars(config.scheduler) for config in trainer.lr_scheduler_configs]
        groups = [optimizer.param_groups for optimizer in trainer.optimizers]
        module = trainer.lightning_module
        owners = module, vars(trainer), vars(self._loop), schedulers, groups
        with ExitStack() as stack:
            snapshot = stack.enter_context(discard_changes(owners, map(partial(get_unwrapped_method, module), HOOKS)))
            writes = HookWrites(snapshot.large_arrays)
            stack.callback(writes.undo)
            evaluation = _Evaluation(trainer, self._states, writes, self.note_progress)
            stack.enter_context(listen_to_collectives(refuse_collective))
            stack.enter_context(self._states.compute_alone(evaluation.note_value))
            with suppress(Exception):  # this rank then has no value, or only the earlier ones
                evaluation.run(rank, internals.get_combined_loader(self._loop).flattened, runs_last_hook)
        return evaluation.values


class _Evaluation:
    """Lightning's validation loop without callbacks. It changes the Trainer and the module."""

    def __init__(
        self, trainer: Any, states: MetricStates, writes: HookWrites, note_progress: Callable[[], None]
    ) -> None:
        self.values: Values = {}
        self._writes = writes
        self._note_progress = note_progress
        self._trainer = trainer
        self._module = trainer.lightning_module
        self._states = states
        self._batches = 0

    def note_value(self, name: str, value: float) -> None:
        self.values.setdefault((name, self._batches), value)

    def run(self, rank: int, loaders: list[Any], runs_last_hook: bool) -> None:
        trainer = self._trainer
        trainer.save_checkpoint = do_nothing
        if trainer.loggers:
            trainer.loggers = [import_module(f"{internals.find_package(trainer)}.loggers.logger").DummyLogger()]
        results, connector = internals.replace_validation_results(trainer)
        results.log = partial(_log_alone, results.log)
        self._call_hook("on_validation_epoch_start")
        for loader_index, (loader, limit) in enumerate(zip(loaders, trainer.num_val_batches, strict=True)):
            shown_index = loader_index if len(loaders) > 1 else None
            endings: set[type | None] = set()
            for index, batch in enumerate(islice(read_shard(loader, rank), limit)):
                self._batches += 1
                self._note_progress()
                try:
                    self._run_step(connector, batch, index, shown_index)
                    endings.add(None)
                except Exception as error:  # a step that communicates or writes a file keeps what it has logged so far
                    endings.add(type(error))
                if len(endings) > 1:  # a value might lack just the hard samples
                    return
            connector.epoch_end_reached()
            self._states.compute_all()
        results.dataloader_idx = None
        if runs_last_hook:
            with suppress(Exception):
                self._call_hook("on_validation_epoch_end")
        for entry in results.values():
            with suppress(Exception):
                value, _ = internals.compute_logged_value(results, entry, on_step=False)
                for name in internals.list_logged_names(results, entry, on_step=False):
                    self.note_value(name, float(value))
                    self.note_value(f"{SIZE} {name}", float(getattr(entry, "cumulated_batch_size", 1)))

    def _run_step(self, connector: Any, batch: Any, index: int, loader_index: int | None) -> None:
        trainer, module = self._trainer, self._module
        batch = trainer.precision_plugin.convert_input(batch)
        batch = getattr(module, internals.BATCH_TRANSFER_HOOK)(batch, dataloader_idx=loader_index or 0)
        batch = trainer.strategy.move_batch(batch, dataloader_idx=loader_index or 0)
        connector.on_batch_start(batch, loader_index)
        step_arguments, hook_arguments = internals.list_validation_arguments(trainer, batch, index, loader_index)
        self._call_hook("on_validation_batch_start", *hook_arguments)
        with trainer.precision_plugin.val_step_context():
            output = self._call_hook("validation_step", *step_arguments)
        self._call_hook("on_validation_batch_end", output, *hook_arguments)

    def _call_hook(self, name: str, *arguments: Any) -> Any:
        internals.set_running_hook(self._module, name)
        with self._writes.watch_hook():
            return get_unwrapped_method(self._module, name)(*arguments)


def _log_alone(log: Any, *args: Any, **options: Any) -> None:
    log(*args, **options | {"sync_dist": True, "sync_dist_fn": mark_unsynced})
