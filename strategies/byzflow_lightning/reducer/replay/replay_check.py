"""When the ranks replay, what they exchange, and whom they name.

Each decision about a collective operation rests on counters and messages that all ranks share. The user's code runs
only between two exchanges, where it cannot communicate. So no error on one rank leaves the others waiting.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import compress
from logging import getLogger
from statistics import median_low
from typing import Any

import msgspec
import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import nn

from byzflow.common import torch_internals
from byzflow.common.devices import read_device_model
from byzflow.common.files.fault_file import EXCLUDED, REPLAY_BITS
from byzflow.common.private_names import check_private_names
from byzflow.errors import SpecError, sanitize_line
from byzflow.verdicts.ranks import ReplayCoverage
from byzflow_lightning.reducer.checks import check_positive_int
from byzflow_lightning.reducer.faults.fault_log import MAX_TEXT_CHARS, FaultLog, get_last_fault
from byzflow_lightning.reducer.fsdp import get_compute_device, is_sharded
from byzflow_lightning.reducer.messages import MAX_SIZE_RATIO, exchange_messages
from byzflow_lightning.reducer.program_collectives import hide_collectives
from byzflow_lightning.reducer.replay.calls import Call, CallRecorder, OwnCall
from byzflow_lightning.reducer.replay.comparison import ROW, Floats, Record, compute_gains
from byzflow_lightning.reducer.replay.inputs import count_buffer_bytes, count_expanded_bytes, pack_tensors
from byzflow_lightning.reducer.replay.passes import Replay
from byzflow_lightning.reducer.replay.seeded_products import PrecisionRecorder, SeededProducts

log = getLogger("byzflow_lightning")
AnyReplay = Replay | SeededProducts
Tables = dict[int, NDArray[Any]]  # the aligned rows of each reference
KIND = "replay"
MAX_REFERENCES = 7  # ranks with which each rank compares itself; they take turns
ALERT_SPEEDUP = 10
ALERT_REPLAYS = 20
MAX_MISSES = 32  # backward passes in a row without a call, before a replay is given up; a step may have several
MAX_FIRST_MISSES = 4
GAIN_LIFETIME_REPLAYS = 16  # then the gains are measured anew, since the training changes them
FAULTY_DIFFERENCES = 2
MIN_LIMIT_BYTES = 1 << 26  # any rank may send this much
CHECK_BITS = "test the device, unless cudnn.benchmark or another setting lets the ranks choose different kernels"


class Outcome(msgspec.Struct, array_like=True):
    """What one rank has found about itself."""

    forward: int = 0  # operations that were compared with most of the references
    backward: int = 0
    bitwise: int = 0  # those of them with a vote on their bits
    other_bits: str = ""  # the first result that has lost this vote
    needs_repetition: bool = False
    difference: str = ""  # the first result that differs from most references beyond rounding
    other_inputs: str | None = None  # the first layer whose inputs do
    has_drifted: bool = False
    differs_from_itself: bool = False

    @property
    def is_compared(self) -> bool:
        return self.forward + self.backward > 0


class ReplayLog:
    """What the replays of all models have shown about each global rank. It is the same on every rank.

    `exclude` is called with a rank at its second difference, and returns whether that rank is excluded now.

    Attributes
    ----------
    step : that of the running replay.
    replays : the number of replays in which the ranks were compared.
    suspects : rank -> its first difference.
    differences : rank -> the number of replays in which it alone differed.
    notices : the lines on what could not be compared.
    unusual : rank -> its first difference that rounding could explain.
    """

    unusual: Mapping[int, str] = {}

    def __init__(self, every: int, fault_log: FaultLog, exclude: Callable[[int], bool] | None = None) -> None:
        check_positive_int("replay_every", every)
        self.every = every
        self.fault_log = fault_log
        self.step = 0
        self.replays = 0
        self.suspects: dict[int, str] = {}
        self.notices: dict[Any, str] = {}
        self.differences: Counter[int] = Counter()
        self._exclude = exclude
        self._agreed_steps: dict[int, int] = {}

    def note_agreement(self, rank: int) -> None:
        if rank not in self.suspects:  # after a difference, a later checkpoint is no safer
            self._agreed_steps[rank] = self.step

    def report_difference(self, rank: int, evidence: str, is_certain: bool = True) -> None:
        step = self._agreed_steps.get(rank)
        if step is None or step > self.step:  # as in an earlier training
            evidence += "; it has agreed in no replay"
            advice = "test or replace the device, and resume from a checkpoint that is older than this run"
        else:
            evidence += f"; it last agreed at global_step {step}"
            advice = f"test or replace the device, and resume from a checkpoint of step {step} or earlier"
        self.suspects.setdefault(rank, sanitize_line(f"step {self.step}: {evidence}", MAX_TEXT_CHARS))
        self.fault_log.report(rank, KIND, evidence, advice, step=self.step)
        if not is_certain:
            return
        self.differences[rank] += 1
        if self.differences[rank] == FAULTY_DIFFERENCES and self._exclude is not None and self._exclude(rank):
            evidence = f"excluded for the rest of the run, because for the second time {evidence}"
            self.fault_log.report(rank, EXCLUDED, evidence, advice, step=self.step)

    def report_other_bits(self, rank: int, place: str) -> None:
        evidence = f"its replay had other bits than all other ranks', {place}, which is within the limit for rounding"
        self.unusual = {rank: sanitize_line(f"step {self.step}: {evidence}", MAX_TEXT_CHARS), **self.unusual}
        self.fault_log.report(rank, REPLAY_BITS, evidence, CHECK_BITS, step=self.step)

    def log_once(self, key: Any, line: str) -> None:
        if key not in self.notices:
            self.notices[key] = sanitize_line(line, MAX_TEXT_CHARS)
            if self.fault_log.is_writer:
                log.warning("replay_every: %s", self.notices[key])


def check_replayable(group: dist.ProcessGroup | None = None) -> None:
    """Raise SpecError if no step could be replayed."""
    check_private_names(torch_internals.REPLAY_NAMES)
    if dist.get_world_size(group) < 2:
        raise SpecError("replay_every compares 2 ranks or more, got 1: remove it, or use more devices")


class ReplayCheck:
    """Replays one model in its first backward pass, and in every `every`-th after it.

    `ddp` reduces the gradients of `model`, or is `model` with FSDP and in a loop that does so itself.
    """

    def __init__(self, ddp: nn.Module, model: nn.Module, group: dist.ProcessGroup, replay_log: ReplayLog) -> None:
        check_replayable(group)
        self._model = model
        self._group = group
        self._log = replay_log
        self._ranks = dist.get_process_group_ranks(group)
        self._device = get_compute_device(model)
        wrapper = ddp if getattr(ddp, "module", None) is model else model  # `replicate` never calls its DDP
        self._recorder: CallRecorder | PrecisionRecorder
        if is_sharded(model):
            self._recorder = PrecisionRecorder(model, self._device)
        else:
            self._recorder = CallRecorder(wrapper, model, self._device)
        self._recorder.is_on = True
        self._passes = 0
        self._turn = 0  # the number of replays so far
        self._misses = 0
        self._alert_replays = 0
        self._compares_all = False
        self._known_fault = get_last_fault(replay_log.fault_log)
        self._gains: dict[int, float] = {}  # by place
        self._varying_places: set[int] = set()  # whose bits this rank did not repeat
        self._unusual_places: set[int] = set()  # where it has lost a vote even after a repetition
        training = replay_log.fault_log.training
        self._coverage = training.replay_coverage = training.replay_coverage or ReplayCoverage()
        self.end_backward = torch_internals.disable_compiler(hide_collectives(self._end_backward))

    def release(self) -> None:
        self._recorder.release()

    def _end_backward(self, step: int) -> None:
        """Replay if it is time, and decide on the next step. Every rank must call this, as `end_backward`."""
        self._log.step = step
        if self._recorder.is_on:
            with torch.no_grad():
                has_calls = self._replay_step()
            self._misses = 0 if has_calls else self._misses + 1
            if self._misses == (MAX_MISSES if self._turn else MAX_FIRST_MISSES):
                self._misses = 0
                reason = "the steps call no module with parameters that can be replayed"
                self._log.log_once("no calls", f"nothing is compared, because {reason}")
        self._passes += 1
        self._recorder.is_on = self._is_next_step_due() or self._misses > 0

    def _is_next_step_due(self) -> bool:
        if self._passes % self._log.every == 0:
            return True
        if self._passes % max(1, self._log.every // ALERT_SPEEDUP):
            return False
        if not self._alert_replays:
            fault = get_last_fault(self._log.fault_log)
            if any(self._exchange(fault is not self._known_fault, bool)):
                self._alert_replays = ALERT_REPLAYS
            self._known_fault = fault
        is_alert = self._alert_replays > 0
        self._alert_replays = max(0, self._alert_replays - 1)
        return is_alert

    def _exchange(self, message: Any, schema: Any) -> list[Any]:
        return exchange_messages(message, schema, (len(self._ranks) - 1) // 2, self._group, self._device)

    def _replay_step(self) -> bool:
        """Replay the calls of the next rank that has some, and report. Return False if no rank has any."""
        n = len(self._ranks)
        order = [(self._turn + k) % n for k in range(n)]
        replay: AnyReplay | None
        if isinstance(self._recorder, PrecisionRecorder):
            dtypes = self._recorder.pop_dtypes()
            self._coverage.seeded_dtypes.update(str(dtype).removeprefix("torch.") for dtype in dtypes)
            replay = SeededProducts(self._model, dtypes, seed=self._turn)
        else:
            replay = self._share_calls(self._recorder.pop_calls(), order)
        if replay is None:
            return False
        if self._turn % GAIN_LIFETIME_REPLAYS == 0:
            self._gains = {}
            self._varying_places = set()
        self._turn += 1
        references = order if n <= MAX_REFERENCES + 1 else order[:MAX_REFERENCES]
        outcomes = self._compare_ranks(replay, references)
        has_drifted = any(outcome.has_drifted for outcome in outcomes)
        if has_drifted and not self._compares_all and not any(outcome.difference for outcome in outcomes):
            self._compares_all = True  # the cause lies between the compared operations
            first_outcomes = outcomes
            outcomes = self._compare_ranks(replay, references)
            for first, outcome in zip(first_outcomes, outcomes, strict=True):
                outcome.other_bits = outcome.other_bits or first.other_bits  # a fault need not recur
        self._count_operations(outcomes)
        self._report_outcomes(outcomes)
        return True

    def _compare_ranks(self, replay: AnyReplay, rows: list[int]) -> list[Outcome]:
        record = replay.run(self._device, self._compares_all)
        record.rows["varies"] = [place in self._varying_places for place in record.places]
        self._coverage.has_attention_dropout |= record.has_attention_dropout
        model = read_device_model(self._device)
        messages = self._exchange((len(record.rows), model, replay.errors), tuple[int, str, dict[str, str]])
        counts, models, errors = zip(*(message or (0, "", {}) for message in messages), strict=True)
        self._note_errors(list(errors))
        if not any(counts) and not any(errors):
            reason = "its modules ran no product, convolution, normalization or attention"
            self._log.log_once("no operations", f"a replay compared nothing, because {reason}; move these into one")
        limited = _limit_sizes([counts[row] for row in rows], MIN_LIMIT_BYTES // ROW.itemsize)
        sizes = dict(zip(rows, limited, strict=True))  # the number of rows of each reference, by its rank in the group
        # The other references with this rank's device model
        voters = [row for row in rows if models[row] == model and row != self._group.rank()]
        gains = np.array([self._gains.get(place, 1.0) for place in record.places])
        tables = self._share_rows(record, sizes)
        outcomes = self._exchange_outcomes(self._judge_record(record, tables, voters, gains))
        if any(outcome.needs_repetition for outcome in outcomes):
            outcomes = self._exchange_outcomes(self._judge_again(replay, record, sizes, voters))
        return outcomes

    def _share_calls(self, own_calls: dict[str, OwnCall], order: list[int]) -> Replay | None:
        offers = [calls or [] for calls in self._exchange([own.call for own in own_calls.values()], list[Call])]
        totals = [sum(count_expanded_bytes(call.layouts) + 1 for call in calls) for calls in offers]
        totals = _limit_sizes(totals, MIN_LIMIT_BYTES)
        source = next((row for row in order if totals[row]), None)
        if source is None:
            return None
        calls = []
        for call in offers[source]:
            buffer = torch.zeros(count_buffer_bytes(call.layouts), dtype=torch.uint8, device=self._device)
            if source == self._group.rank():
                with suppress(Exception):  # as for tensors of `vmap`; the ranks then replay zeros
                    pack_tensors(own_calls[call.name].tensors, call.layouts, buffer)
            if buffer.numel():
                dist.broadcast(buffer, self._ranks[source], self._group)
            calls.append((call, buffer))
        return Replay(self._model, calls, own_calls, seed=self._turn)

    def _share_rows(self, record: Record, sizes: dict[int, int]) -> Tables:
        """Return the rows of each reference, aligned with this rank's."""
        table = np.zeros((len(sizes), max(1, *sizes.values())), ROW)
        for rows, (row, size) in zip(table, sizes.items(), strict=True):
            if row == self._group.rank():
                rows[:size] = record.rows[:size]
        words = torch.from_numpy(table.view(np.int32)).to(self._device)
        dist.all_reduce(words, group=self._group)  # each word has one sender, and so keeps its bits
        table = words.cpu().numpy().view(ROW)
        return {row: record.align_rows(rows[: sizes[row]]) for row, rows in zip(sizes, table, strict=True)}

    def _judge_record(self, record: Record, tables: Tables, voters: list[int], gains: Floats) -> Outcome:
        by_reference = {reference: record.compare(table, gains) for reference, table in tables.items()}
        comparisons = by_reference.values()
        majority = len(tables) // 2 + 1
        needed = min(majority, len(tables) - 1)  # of two ranks, the other one is enough
        vote = record.vote_on_bits([tables[voter] for voter in voters])
        votes = sum(comparison.is_judged for comparison in comparisons)
        compared = record.list_operations(vote.is_decided | (votes >= majority))
        backward = sum(operation.is_backward for operation in compared)
        outcome = Outcome(len(compared) - backward, backward, bitwise=len(record.list_operations(vote.is_decided)))
        for row in np.flatnonzero(vote.is_lost)[:1].tolist():
            error = np.nanmin([by_reference[voter].errors[row] for voter in voters])
            outcome.other_bits = self._describe_difference(record, row, error)
            outcome.needs_repetition = record.places[row] not in self._unusual_places
        votes = sum(comparison.differs for comparison in comparisons)
        for row in np.flatnonzero(votes >= needed)[:1].tolist():
            error = min(comparison.errors[row] for comparison in comparisons if comparison.differs[row])
            outcome.difference = self._describe_difference(record, row, error)
            outcome.needs_repetition = True
        votes = sum(comparison.has_drifted for comparison in comparisons)
        outcome.has_drifted = vote.has_hidden_cause or bool(np.any(votes >= needed))
        votes = sum(comparison.has_other_inputs for comparison in comparisons)
        for row in np.flatnonzero(votes >= needed)[:1].tolist():
            operation = record.operations[record.owners[row]]
            if not operation.is_backward:  # there, rounding alone can lead to other gradients
                outcome.other_inputs = self._name_layer(operation.layer)
        return outcome

    def _describe_difference(self, record: Record, row: int, error: float) -> str:
        operation = record.operations[record.owners[row]]
        percent = float(f"{100 * error:.2g}")
        size = f"by {percent:g}%" if math.isfinite(error) else "with NaN or Inf"
        if error == 0:  # the sketch has rounded it away
            size = "in the last bits"
        direction = "backward" if operation.is_backward else "forward"
        return f"first in layer {self._name_layer(operation.layer)} ({operation.name}, {direction}), {size}"

    def _judge_again(self, replay: AnyReplay, record: Record, sizes: dict[int, int], voters: list[int]) -> Outcome:
        """Run again to see which bits repeat and how sensitive results are to rounding. Judge the first run by that."""
        repeated = record.align_rows(replay.run(self._device, self._compares_all, measures_sensitivity=True).rows)
        record.rows["sensitivity"] = repeated["sensitivity"]
        record.rows["varies"] |= record.rows["digest"] != repeated["digest"]
        self._varying_places.update(compress(record.places, record.rows["varies"]))
        tables = self._share_rows(record, sizes)
        vote = record.vote_on_bits([tables[voter] for voter in voters])
        self._unusual_places.update(compress(record.places, vote.is_lost))
        gains = compute_gains(list(tables.values()))
        self._gains = {place: gain for place, gain in zip(record.places, gains.tolist(), strict=True) if gain > 1}
        outcome = self._judge_record(record, tables, voters, gains)
        outcome.differs_from_itself = bool(record.compare(repeated, gains).differs.any())
        return outcome

    def _exchange_outcomes(self, outcome: Outcome) -> list[Outcome]:
        return [other or Outcome() for other in self._exchange(outcome, Outcome)]

    def _note_errors(self, errors: list[dict[str, str]]) -> None:
        """Give up a module that most ranks cannot replay. Its children take its place."""
        for name in dict.fromkeys(name for by_name in errors for name in by_name):
            rows = [row for row, by_name in enumerate(errors) if name in by_name]
            module, reason = self._name_layer(name), errors[rows[0]][name]
            if 2 * len(rows) > len(errors) and isinstance(self._recorder, CallRecorder):
                self._recorder.refused.add(name)
                line = f"{module} cannot be replayed, because {reason}; the modules within it are replayed instead"
                self._log.log_once(("refused", name), line)
            else:
                line = f"rank {self._ranks[rows[0]]} could not replay {module}, because {reason}; this is no fault"
                self._log.log_once(("error", name), line)

    def _count_operations(self, outcomes: list[Outcome]) -> None:
        if any(outcome.is_compared for outcome in outcomes):
            self._log.replays += 1
        self._coverage.replays += 1
        self._coverage.forward += median_low(outcome.forward for outcome in outcomes)
        self._coverage.backward += median_low(outcome.backward for outcome in outcomes)
        self._coverage.bitwise += median_low(outcome.bitwise for outcome in outcomes)

    def _report_outcomes(self, outcomes: list[Outcome]) -> None:
        by_rank = dict(zip(self._ranks, outcomes, strict=True))
        differing = [rank for rank, outcome in by_rank.items() if outcome.difference]
        if differing and len(outcomes) == 2:
            self._report_pair(by_rank, by_rank[differing[0]].difference)
        elif 2 * len(differing) > len(outcomes):
            where = by_rank[differing[0]].difference
            self._log.log_once("no majority", f"most ranks differ from each other, {where}, so none is named")
        else:
            for rank in differing:
                evidence = f"its replay differed from the other ranks', {by_rank[rank].difference}"
                self._log.report_difference(rank, evidence)
            for rank, outcome in by_rank.items():
                if outcome.other_bits and not outcome.difference:
                    self._log.report_other_bits(rank, outcome.other_bits)
                elif outcome.is_compared:
                    self._log.note_agreement(rank)
        for rank, outcome in by_rank.items():
            if outcome.other_inputs is not None and not differing:
                place = f"rank {rank} has other values than most ranks from {outcome.other_inputs} on"
                reason = "the cause may be a state, code or random numbers of its own"
                self._log.log_once("other inputs", f"{place}, so it is compared only in part; {reason}")

    def _report_pair(self, outcomes: dict[int, Outcome], difference: str) -> None:
        unsteady = [rank for rank, outcome in outcomes.items() if outcome.differs_from_itself]
        known = [rank for rank in outcomes if self._log.differences[rank]]
        if len(unsteady) == 1:
            evidence = f"its replay differed from the other rank's and from its own repetition, {difference}"
            self._log.report_difference(unsteady[0], evidence)
            return
        for rank in known or outcomes:
            evidence = f"the replays of the two ranks differed, {difference}, and either may be the faulty one"
            self._log.report_difference(rank, evidence, is_certain=False)

    def _name_layer(self, path: str) -> str:
        return path or type(self._model).__name__


def _limit_sizes(sizes: list[int], min_limit: int) -> list[int]:
    """Return the sizes that ranks have announced, with 0 for those that would let one rank fill the others' memory."""
    limit = max(min_limit, MAX_SIZE_RATIO * median_low(sizes))
    return [size if 0 <= size <= limit else 0 for size in sizes]
