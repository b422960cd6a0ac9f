"""Lets the loops of a Trainer fetch their batches through byzflow, without any change to the user's loaders.

In training, all ranks make as many steps: the most that more than f ranks have batches for. A rank with more
continues them in the next epoch. With FSDP, an evaluation takes the steps of the longest rank. Without FSDP, each rank
evaluates its own batches. Prediction is left alone.
"""

import signal
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from logging import getLogger
from typing import Any, NoReturn

import torch.distributed as dist

from byzflow.common.type_hints import read_signature
from byzflow_lightning import internals
from byzflow_lightning.ddp.failures.failed_steps import FailureHandler
from byzflow_lightning.ddp.hooks import Method, do_nothing, replace_method, unwrap_method, wrap_method
from byzflow_lightning.ddp.loading.combined_view import make_view, unwrap_view
from byzflow_lightning.ddp.loading.loader_workers import WorkerWatch
from byzflow_lightning.ddp.loading.loaders import (
    BatchSource,
    MissingBatch,
    Padding,
    Supply,
    find_length,
    has_exact_length,
)
from byzflow_lightning.ddp.loading.stream_cursor import StreamCursor
from byzflow_lightning.ddp.termination import find_requeue_signal
from byzflow_lightning.reducer.agreement import Agreement, combine_robustly
from byzflow_lightning.reducer.fsdp import is_sharded
from byzflow_lightning.reducer.samplers import are_exchangeable, describe_training_loaders, list_shuffle_seeds

log = getLogger("byzflow_lightning")
NO_LENGTH = -1
UNEQUAL_LENGTHS = (
    "ranks have %s batches, and all make %d steps. One with fewer lacks gradients, and one with more continues its "
    "batches in the next epoch"
)
SAME_SHUFFLE = (
    "a DistributedSampler has the same epoch as before, so each rank repeats its samples, and faults are found later. "
    "Lightning does not reach a sampler within sampler=BatchSampler(...). Next: call set_epoch in on_train_epoch_start"
)


class Fetching:
    """Serves one run until `release`. It begins before the strategy's setup, which may load the data already."""

    failures: FailureHandler | None = None  # from the end of that setup
    has_asked_samplers = False
    _has_warned_of_shuffle = False
    _is_setting_up = False  # Lightning sets the samplers' epoch only after that

    def __init__(self, trainer: Any) -> None:
        self.trainer = trainer
        self.workers = WorkerWatch(self._is_stopping, find_requeue_signal(trainer))
        self.cursor = StreamCursor()
        self._readers: dict[Any, BatchReader] = {}  # by loop
        self._seeds: dict[int, set[tuple[int, int]]] = {}  # of the training loaders, for the last two epochs
        self._step_names = {
            trainer.fit_loop: "training_step",
            trainer.fit_loop.epoch_loop.val_loop: "validation_step",
            trainer.validate_loop: "validation_step",
            trainer.test_loop: "test_step",
        }
        for loop in self._step_names:
            wrap_method(loop, "setup_data", partial(self._set_up_data, loop))
        wrap_method(internals.get_signal_connector(trainer), "register_signal_handlers", self.workers.register_handlers)

    def release(self) -> None:
        if self._is_stopping() and hasattr(signal, "SIGCHLD"):  # workers may die of the same signal after the run
            self.workers.is_stopping = lambda: True  # so that the handler does not keep the Trainer alive
            internals.keep_signal_handler(self.trainer, signal.SIGCHLD)
        unwrap_method(internals.get_signal_connector(self.trainer), "register_signal_handlers")
        for loop in self._step_names:
            unwrap_method(loop, "setup_data")
        while self._readers:
            loop, _ = self._readers.popitem()
            internals.convert_combined_loaders(loop, unwrap_view)

    def _set_up_data(self, loop: Any, setup_data: Method) -> None:
        source = internals.get_data_source(loop)
        self._is_setting_up = True
        with replace_method(source, "dataloader", partial(self._request_view, loop, source.dataloader)):
            setup_data()
        self._is_setting_up = False
        if loop in self._readers:
            self._readers[loop].is_counting = False

    def _request_view(self, loop: Any, request_loaders: Method) -> Any:
        mode = "max_size_cycle" if loop is self.trainer.fit_loop else "sequential"  # Lightning's defaults
        combined = internals.combine_loaders(self.trainer, request_loaders(), mode)
        step = getattr(self.trainer.lightning_module, self._step_names[loop])
        step_fetches = "dataloader_iter" in read_signature(step).parameters
        if loop is self.trainer.fit_loop:
            self.cursor.move_to(self.cursor.start)  # within the new loaders
        self._readers[loop] = BatchReader(self, loop, combined, step_fetches)
        return make_view(combined, self._readers[loop])

    def _is_stopping(self) -> bool:
        return self.failures is not None and self.failures.run.has_signal()

    def _get_agreement(self) -> Agreement:
        if self.failures is not None:
            return self.failures.run.agreement
        strategy = self.trainer.strategy
        world: Any = dist.group.WORLD
        return Agreement(strategy.f, world, strategy.root_device, do_nothing)

    def gather_counts(self, number: int) -> list[int]:
        """Return a count of each rank. Every rank must call this."""
        return self._get_agreement().gather_counts(number)

    def ask_samplers(self, loaders: list[Any]) -> None:
        """Tell "auto" whether these training loaders make the ranks exchangeable. Every rank must call this."""
        rule = self.trainer.strategy.reducer._rule
        if rule.auto is None:
            return
        if rule.auto.depends_on_loaders:
            agreement = self._get_agreement()
            descriptions = agreement.exchange(describe_training_loaders(loaders))
            rule.take_choice(replace(rule.auto, has_shared_sampler=are_exchangeable(descriptions, agreement.f)))
        self.has_asked_samplers = True
        if self.failures is not None:  # else the strategy logs it at the end of its setup
            rule.log_choice()

    def check_shuffling(self, loaders: list[Any]) -> None:
        """With "auto", warn once if a loader repeats the permutation of the last epoch."""
        epoch = self.trainer.current_epoch
        last_seeds = self._seeds.get(epoch - 1, set())
        self._seeds = {epoch - 1: last_seeds, epoch: list_shuffle_seeds(loaders)}
        is_repeated = not self._is_setting_up and not last_seeds.isdisjoint(self._seeds[epoch])
        if is_repeated and self.has_asked_samplers and self.trainer.is_global_zero and not self._has_warned_of_shuffle:
            self._has_warned_of_shuffle = True
            log.warning(SAME_SHUFFLE)

    def vote_on_step(self, f: int, supply: Supply) -> bool:
        """Return whether more than f ranks have another batch. Every rank must call this."""
        supplies = self.gather_counts(supply)
        if supplies[0] == Supply.INTERRUPTED and self.failures is not None:
            # The checkpoint gets the state of rank 0's loader, which would lag behind another step.
            self.failures.run.stop_if_terminated()
        return len(supplies) - supplies.count(Supply.ENDED) > f

    def end_run(self, error: Exception) -> NoReturn:
        if self.failures is not None:
            self.failures.end_run_alone(error)
        raise error


class BatchReader:
    """Reads the CombinedLoader of one loop. `step_fetches` tells that the user's step takes a `dataloader_iter`."""

    def __init__(self, fetching: Fetching, loop: Any, combined: Any, step_fetches: bool) -> None:
        self.combined = combined
        self.batches: Iterator[Any] = iter(())
        self.is_counting = True  # until Lightning has derived its numbers of batches
        self._fetching = fetching
        self._loop = loop
        self._step_fetches = step_fetches
        strategy = fetching.trainer.strategy
        is_training = loop is fetching.trainer.fit_loop
        self._is_in_step = is_training or is_sharded(strategy.model)
        self._f = strategy.f if is_training else 0
        self._lengths: list[int | None] = []
        self._has_warned = self._has_begun = False
        self._sources: list[BatchSource] = []
        self._new_sources: list[BatchSource] | None = None  # while Lightning builds its iterator

    def list_loaders(self, view: Any) -> list[Any]:
        """Return the user's loaders, except while Lightning counts their batches or builds its iterator."""
        if self._new_sources is not None:
            return self._new_sources
        loaders: list[Any] = self.combined.flattened
        if self.is_counting and internals.get_combined_loader(self._loop) is view:  # it has prepared them by now
            return list(map(self._show_length, loaders, self._lengths))
        return loaders

    def _show_length(self, loader: Any, length: int | None) -> Any:
        if length == find_length(loader):
            return loader
        return BatchSource(loader, self._fetching.workers, self._fetching.end_run, length)

    def agree_on_lengths(self) -> None:
        """Agree on the number of batches of each loader. Every rank must call this."""
        self._lengths = [self._agree_on_length(find_length(loader)) for loader in self.combined.flattened]

    def _agree_on_length(self, length: int | None) -> int | None:
        lengths = self._fetching.gather_counts(NO_LENGTH if length is None else length)
        if not self._is_in_step:
            if length == 0 and any(lengths):  # a rank without any batch would skip the hooks
                return 1
            return length
        steps = int(combine_robustly(lengths, len(lengths), self._f, "max"))
        if steps < 0:
            return None
        if self._fetching.trainer.is_global_zero and len(set(lengths)) > 1 and not self._has_warned:
            self._has_warned = True
            log.warning(UNEQUAL_LENGTHS, lengths, steps)
        return steps

    def begin_epoch(self, build_iterator: Callable[[], Any]) -> None:
        """Start to read the loaders. Every rank must call this."""
        fetching = self._fetching
        padding = Padding(self._is_in_step)
        is_training = self._loop is fetching.trainer.fit_loop
        open_data = partial(self._open_data, build_iterator, padding)
        batches = fetching.cursor.begin_epoch(open_data) if is_training else open_data()
        self.agree_on_lengths()  # a sampler may have another length in each epoch
        self._set_lengths()
        if is_training:
            if not self._has_begun:
                fetching.ask_samplers(self.combined.flattened)
            self._has_begun = True
            fetching.check_shuffling(self.combined.flattened)
        if self._is_in_step and any(fetching.gather_counts(self._needs_votes(self._sources))):
            padding.vote = partial(fetching.vote_on_step, self._f)
        if internals.is_sequential(self.combined):
            self.batches = self.combined
            return
        length = find_length(self.combined)
        batches = padding.pad_batches(batches, length)
        if is_training:
            batches = self._note_end_of_epoch(batches, length)
        self.batches = ((batch, index, 0) for index, batch in enumerate(batches))

    def _open_data(self, build_iterator: Callable[[], Any], padding: Padding) -> Iterator[Any]:
        fetching = self._fetching
        self._sources = [BatchSource(loader, fetching.workers, fetching.end_run) for loader in self.combined.flattened]
        if internals.is_sequential(self.combined):
            for source in self._sources:
                source.padding = padding
        with internals.override_attributes(self, _new_sources=self._sources):
            build_iterator()
        self._set_lengths()
        return _join_batches(self.combined, self._sources)

    def _set_lengths(self) -> None:
        for source, length in zip(self._sources, self._lengths, strict=False):
            source.length = length

    def _note_end_of_epoch(self, batches: Iterator[Any], length: int | None) -> Iterator[Any]:
        """Tell the cursor where the other ranks' data have ended. Lightning fetches nothing beyond a known length."""
        cursor = self._fetching.cursor
        for count, batch in enumerate(batches, 1):
            if count == length:
                cursor.end_after_last_batch(self._count_continued_batches(count))
            yield batch
        if not cursor.has_ended:
            cursor.end_before_last_batch()

    def _count_continued_batches(self, steps: int) -> int:
        """Return the length of this rank's loader if the other ranks, and no limit, have cut it to `steps`; else 0."""
        limit = self._fetching.trainer.limit_train_batches
        if isinstance(limit, int) and limit <= steps:
            return 0
        lengths = [find_length(source.loader) or 0 for source in self._sources if source.length == steps]
        return max((length for length in lengths if length > steps), default=0)

    def _needs_votes(self, sources: list[BatchSource]) -> bool:
        """Return whether the ranks must exchange a message before each batch, to learn where the epoch ends."""
        if any(source.length is None for source in sources):
            return True
        if self._step_fetches:  # ranks need not fetch equally often
            return False
        if len(sources) > 1 and any(source.length != find_length(source.loader) for source in sources):
            return True  # the shortest loader may be another one on each rank
        return not all(has_exact_length(source.loader) for source in sources)


def _join_batches(combined: Any, sources: list[BatchSource]) -> Iterator[Any]:
    """Yield the batches of a started CombinedLoader. If one part of a batch is missing, so is the whole."""
    for batch, _, _ in iter(partial(next, combined, None), None):
        failure: MissingBatch | None = None
        for source in sources:
            failure = source.last_failure or failure
            source.last_failure = None
        yield batch if failure is None else failure
