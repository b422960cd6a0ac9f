"""Connects the watch for hung, dead and slow ranks to one `fit` of a Trainer. It adds no collective call to a step."""

import os
import secrets
import signal
import threading
import time
from collections.abc import Callable, Collection
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch
import torch.distributed as dist

from byzflow.common.torch_internals import disable_compiler, get_default_store
from byzflow.errors import format_error
from byzflow_lightning import internals
from byzflow_lightning.ddp.hooks import Method, Patches, do_nothing, replace_method
from byzflow_lightning.ddp.loading.loader_workers import is_worker_death
from byzflow_lightning.ddp.stalls import resume, stacks
from byzflow_lightning.ddp.stalls.judge import Judge
from byzflow_lightning.ddp.stalls.last_step import LastStep, list_exception_checkpoints, skip_exception_checkpoints
from byzflow_lightning.ddp.stalls.member import Member
from byzflow_lightning.ddp.stalls.processes import LocalRanks, identify_process
from byzflow_lightning.ddp.stalls.reports import Reporter
from byzflow_lightning.ddp.stalls.signals import SignalProbe
from byzflow_lightning.ddp.stalls.slow_ranks import BACKWARD, DATA, FORWARD, WAIT, StepTimer
from byzflow_lightning.ddp.stalls.store import Post, State, StoreClient, start_thread
from byzflow_lightning.reducer.faults.fault_log import FaultLog, find_fault_file, gather_texts
from byzflow_lightning.reducer.faults.lasting_error import is_group_error

MAX_TEXT_BYTES = 400
CLEANUP_S = 5.0  # for rank 0's own hooks after an error, before Lightning's launcher kills it


def classify_ending(error: BaseException | None) -> Literal["stopped", "failed", "error"]:
    if not isinstance(error, Exception):
        return "stopped"
    if is_group_error(error):
        return "failed"
    # A launcher also signals the workers of the loaders.
    is_terminated = is_worker_death(error) and "signal: Terminated" in f"{error} {error.__cause__}"
    return "stopped" if is_terminated else "error"


class StallWatch:
    """Watches from its creation until the Trainer's loops end, or until `stop`. Every rank must create it."""

    def __init__(self, trainer: Any, fault_log: FaultLog, list_unfit_ranks: Callable[[], Collection[int]]) -> None:
        self._trainer = trainer
        self._thread_id = threading.get_ident()
        self._state: State = "running"
        self._error: BaseException | None = None
        self._is_being_killed = False
        self._resume: resume.Resume | None = None
        if resume.KEY in (checkpoint := internals.get_loaded_checkpoint(trainer)):
            self._resume = resume.Resume(trainer, checkpoint, self.note_progress)
        self._patches = Patches()
        self.last_step = LastStep(trainer, list_unfit_ranks)
        self.timer = StepTimer(trainer.strategy.root_device)
        own_file = find_fault_file(fault_log)
        texts = [secrets.token_hex(8), str(own_file), identify_process(os.getpid())]
        claims = gather_texts(texts, MAX_TEXT_BYTES, dist.group.WORLD, trainer.strategy.root_device)
        nonce, first_file, _ = claims[0]  # the store may outlive a restart of the ranks
        fault_file = Path(first_file) if os.path.isdir(os.path.dirname(first_file)) else own_file
        rank, n = dist.get_rank(), len(claims)
        client = StoreClient(get_default_store(), f"byzflow/stalls/{nonce}", rank, n)
        local = LocalRanks([process for *_, process in claims])
        self._member = Member(rank, n, client, self._make_post, self.last_step, local)
        self.judge = Judge(self._member, self.last_step, Reporter(self._member, fault_log, fault_file))
        self._signals = SignalProbe()
        self._wrap_trainer()
        self._thread = start_thread(self.judge.run)

    def time_method(self, owner: Any, name: str, part: int = WAIT) -> None:
        """Let the time in a method count for a part of the step: by default, as a wait for other ranks."""
        # With manual optimization, a compiled step calls this method.
        self._patches.wrap_around(owner, name, disable_compiler(partial(self.timer.run_part, part)))

    def end_own_backward(self) -> None:
        """Note that this rank has its gradients. The rest of the backward pass waits for the others."""
        if self.timer.part == BACKWARD:
            self.timer.enter_part(WAIT)

    def send_bucket(self, send: Method, bucket: Any) -> Any:
        if bucket.is_last():
            self.end_own_backward()
        return send(bucket)

    def stop(self, error: BaseException | None = None) -> None:
        """Tell the others how this rank leaves. After an error, wait until the lost ranks are named."""
        if self._state != "running":
            return
        self._error = error
        if error is None:
            self.note_progress()  # so a pause in the last hook is withdrawn
        state = self._state = classify_ending(error)
        self.judge.note_departure("finished" if error is None else state)
        # A launcher now signals all ranks, and Lightning's handler would communicate.
        holds_signal = state != "stopped" and threading.current_thread() is threading.main_thread()
        handler = signal.signal(signal.SIGTERM, do_nothing) if holds_signal else None
        try:
            self._thread.join()
        finally:
            if handler is not None:
                signal.signal(signal.SIGTERM, handler)
            self._member.client.close(self._member.beat_s)
            self._signals.close()
            self._error = None
            self._patches.close()
        if error is not None:
            self._prepare_exception_checkpoints()
        self.last_step.forget()  # DDP's hook keeps this watch

    def _prepare_exception_checkpoints(self) -> None:
        """Let `OnExceptionCheckpoint` save only if all ranks take part. Otherwise the judge has chosen a rank."""
        outcome = self._member.status.outcome
        if outcome == "common error" or (not outcome and self._state == "stopped"):
            self.last_step.prepare_joint_save(is_error=self._state == "error")
        else:
            skip_exception_checkpoints(self._trainer)

    def note_progress(self) -> None:
        """Count work that no loop of the Trainer counts, such as a batch that is read only to skip it."""
        self.timer.progress += 1

    def _wrap_trainer(self) -> None:
        trainer = self._trainer
        self._patches.wrap_around(trainer, internals.STAGE_METHOD, self._run_stage)
        self._patches.wrap_around(trainer.fit_loop.epoch_loop, "advance", self._run_batch)
        self._patches.wrap_around(trainer.strategy, "training_step", partial(self.timer.run_part, FORWARD))
        self.time_method(trainer.strategy, "backward", BACKWARD)
        if trainer.strategy.root_device.type != "cpu":
            val_loop = trainer.fit_loop.epoch_loop.val_loop
            self._patches.wrap_around(val_loop, internals.EVALUATION_END_METHOD, self.timer.run_after_mark)
            for layer in trainer.lightning_module.modules():
                if isinstance(layer, torch.nn.SyncBatchNorm):
                    run_layer = disable_compiler(partial(self._run_synced_layer, layer))
                    self._patches.wrap_around(layer, "forward", run_layer)
        for callback in list_exception_checkpoints(trainer):
            self._patches.wrap_around(callback, "on_exception", partial(self._stop_before_checkpoint, callback))
        for thread in internals.list_process_observers():
            self._patches.wrap_around(thread, internals.KILL_METHOD, self._delay_kill)

    def _stop_before_checkpoint(
        self, callback: Any, _: Method, trainer: Any, module: Any, error: BaseException
    ) -> None:
        """Tell of an error from before the Trainer's loops. Otherwise this rank would wait for the others."""
        self.stop(error)
        callback.on_exception(trainer, module, error)

    def _run_synced_layer(self, layer: Any, forward: Method, *args: Any, **kwargs: Any) -> Any:
        if not layer.training:  # it does not communicate, and the ranks may have unequal numbers of batches
            return forward(*args, **kwargs)
        return self.timer.run_after_mark(forward, *args, **kwargs)

    def _run_stage(self, run_stage: Method) -> Any:
        loop, resumed = self._trainer.fit_loop, self._resume
        self._resume = None
        try:
            with (
                self.last_step.remember_points(resumed),
                nullcontext() if resumed is None else replace_method(loop, "run", partial(resumed.run, loop.run)),
            ):
                result = run_stage()
        except BaseException as error:  # Lightning calls no `on_exception` in spawned ranks
            self.stop(error)
            raise
        self.stop()
        return result

    def _run_batch(self, advance: Method, *args: Any, **kwargs: Any) -> Any:
        step = self._trainer.global_step
        self.timer.begin_batch()
        result = advance(*args, **kwargs)
        self.timer.end_batch(step, is_typical=self._trainer.fit_loop.batch_idx > 0)  # the first one starts the loader
        return result

    def _delay_kill(self, kill_ranks: Method) -> None:
        """Name a dead rank and save the last step, before Lightning's launcher kills all ranks."""
        self._is_being_killed = True
        if self._state == "running":
            self.judge.note_departure("killed")
        self._thread.join()
        time.sleep(CLEANUP_S)
        kill_ranks()

    def _make_post(self, is_detailed: bool) -> Post:
        trainer, state, error = self._trainer, self._state, self._error
        validated = trainer.fit_loop.epoch_loop.val_loop.batch_progress.total.ready
        post = Post(state, self.timer.progress + validated, trainer.global_step, windows=self.timer.windows)
        post.is_signalled = self._is_being_killed or self._signals.has_sigterm()
        frames = stacks.list_running_frames(self._thread_id) if error is None else stacks.list_error_frames(error)
        if frames:
            post.phase = self._name_phase(frames)
            post.line = stacks.find_user_line(frames)
        if frames and (is_detailed or state != "running"):
            post.stack = tuple(map(str, frames[-stacks.MAX_FRAMES :]))
            post.is_waiting = stacks.is_waiting(frames[-1], has_own_gradients=self.timer.part == WAIT)
            post.reached, post.issued = self.timer.locate_device()
        if state == "error" and error is not None:
            post.error = format_error(error)[:MAX_TEXT_BYTES]
        return post

    def _name_phase(self, frames: list[stacks.Frame]) -> str:
        """Return the running hook, such as "training_step", or else the task of the Trainer."""
        functions = {frame.code.co_name for frame in frames}
        if "save_checkpoint" in functions:
            return "saving a checkpoint"
        if hook := internals.get_running_hook(self._trainer.lightning_module):
            return hook
        if self._trainer.validating or self._trainer.sanity_checking:
            return "validation"
        if self.timer.part == DATA or "__next__" in functions:
            return "data loading"
        return "between two steps"
