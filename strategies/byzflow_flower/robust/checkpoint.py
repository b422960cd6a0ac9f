"""Checkpoints of a Flower run, from which `Robust` goes on when the server app is started again.

Flower counts the rounds of each start from 1. So a resumed run passes through its finished rounds once more, without
clients, and gets their results from the checkpoint. All numbers of rounds, the metrics in the result and the loop of a
strategy of your own are then those of one run that never stopped.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from logging import getLogger
from pathlib import Path
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from byzflow.aggregation import state as memory
from byzflow.errors import CheckpointError, FederationError, NewerFormat
from byzflow_flower.arrays.npy import encode
from byzflow_flower.robust.privacy import ServerNoise
from byzflow_flower.robust.strategy_state import StrategyState
from byzflow_flower.robust.wrapping import layers_of

logger = getLogger("flwr")  # Flower's own
FILE = "flower.safetensors"
Evaluate = Callable[[int, ArrayRecord], MetricRecord | None]
TRAINED, EVALUATED, BY_SERVER = "train", "evaluate", "server"  # metrics in the history


def file_in(folder: str | Path) -> Path:
    """Return the absolute path of the checkpoint in a folder, and make the folder.

    Raises CheckpointError if that fails, so that a run ends at its start and not later.
    """
    path = Path(folder).absolute()
    try:
        path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise CheckpointError(f"checkpoint={str(folder)!r} must be a folder for this run: {error.strerror}") from None
    return path / FILE


class ResumableRun(Strategy):
    """The steps of another strategy, with a checkpoint after each round of training.

    Parameters
    ----------
    steps : the strategy. The strategies that it wraps are saved with their attributes that change, such as the moments
        of FedAdam.
    file : the checkpoint. If it exists, the run goes on after its rounds.
    rounds : number of rounds of the whole run.
    kept, restore : return the rest of the strategy's memory, and take it back.
    noise : the wrapper whose accountant is saved too. Then no round may be lost, because its epsilon would be.

    Raises
    ------
    CheckpointError : the file is damaged, or no checkpoint of a Flower run.
    FederationError : the checkpoint has another model, or more rounds than this run.
    """

    def __init__(
        self,
        steps: Strategy,
        file: Path,
        rounds: int,
        kept: Callable[[], Mapping[str, Any]],
        restore: Callable[[Mapping[str, Any]], None],
        noise: ServerNoise | None = None,
    ) -> None:
        self.steps, self.file, self.rounds, self.kept = steps, file, rounds, kept
        self.done = 0
        self.model = ArrayRecord()
        self._metrics: dict[str, dict[int, dict[str, Any]]] = {TRAINED: {}, EVALUATED: {}, BY_SERVER: {}}
        self._noise = noise
        self._states = [
            StrategyState(layer, ("accountant",) if noise and layer is noise.wrapper else ())
            for layer in layers_of(steps)[1:]
        ]
        self._attributes: Mapping[str, Mapping[str, Any]] = {}  # of the strategies, as the checkpoint has them
        self._full, self._compared, self._disabled = False, False, logger.disabled
        if not memory.exists(file):
            logger.info("Each round is saved to %s", file)
            return
        saved = memory.load(file) if noise is None else _read_latest(file)
        with memory.understood(file):
            self.done = int(saved["rounds"])
            self.model = ArrayRecord({name: encode(values) for name, values in saved["model"].items()})
            for kind, metrics in json.loads(saved["metrics"]).items():
                self._metrics[kind] = {int(number): dict(values) for number, values in metrics.items()}
            self._attributes = saved["strategy"]
            self._give_back()
            restore(saved["kept"])
            if noise is not None:
                noise.restore(saved.get("accountant"), file)
        if self.done > rounds:
            raise FederationError(f"{file} holds {self.done} rounds, this run has {rounds}: take another folder")

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Return the messages of a round; none for a finished one."""
        if server_round > self.done:
            self.model = arrays
            return self.steps.configure_train(server_round, arrays, config, grid)
        if not self._compared:
            self._compared = True
            if differ := _difference(arrays, self.model):
                raise FederationError(f"{self.file} is of another model, see array {differ!r}: take another folder")
            resumed = f"Resumed from {self.file}: {self.done} of {self.rounds} rounds are done"
            if self.done < self.rounds:
                logger.info("%s", resumed)
            else:
                logger.warning("%s, so no client trains; to train anew, take another folder", resumed)
            logger.disabled = True  # Flower would log each finished round again
            self._give_back()  # the strategy's own loop may have set them for a new run
        return []

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Return the new model and the metrics, and save the round."""
        if server_round <= self.done:
            if server_round == self.done:
                self._give_back()  # the loop may have counted the finished rounds again
            return self.model.copy(), self._recorded(TRAINED, server_round)
        arrays, metrics = self.steps.aggregate_train(server_round, replies)
        self.model = self.model if arrays is None else arrays
        self._record(TRAINED, server_round, metrics)
        self._save(server_round)
        return arrays, metrics

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Return the messages of an evaluation. The checkpoint has none of its last round, so that is evaluated."""
        if server_round < self.done:
            return []
        self.close()
        return self.steps.configure_evaluate(server_round, arrays, config, grid)

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        """Return the metrics of an evaluation."""
        if server_round < self.done:
            return self._recorded(EVALUATED, server_round)
        return self._record(EVALUATED, server_round, self.steps.aggregate_evaluate(server_round, replies))

    def summary(self) -> None:
        """Log the settings of the strategy."""
        self.steps.summary()

    def evaluating(self, evaluate: Evaluate) -> Evaluate:
        """Return the server's own evaluation, which is not repeated for finished rounds."""

        def once(server_round: int, arrays: ArrayRecord) -> MetricRecord | None:
            if server_round < self.done:
                return self._recorded(BY_SERVER, server_round)
            return self._record(BY_SERVER, server_round, evaluate(server_round, arrays))

        return once

    def close(self) -> None:
        """Let Flower log again, also if the run ends among its finished rounds."""
        logger.disabled = self._disabled

    def _record(self, kind: str, server_round: int, metrics: MetricRecord | None) -> MetricRecord | None:
        if metrics is not None:
            self._metrics[kind][server_round] = dict(metrics)
        return metrics

    def _recorded(self, kind: str, server_round: int) -> MetricRecord | None:
        found = self._metrics[kind].get(server_round)
        return None if found is None else MetricRecord(dict(found))

    def _save(self, server_round: int) -> None:
        """Write the checkpoint. If that fails, a warning tells it; with an accountant, the run ends."""
        state = {
            "rounds": server_round,
            "model": {name: array.numpy() for name, array in self.model.items()},
            "metrics": json.dumps(self._metrics),
            "strategy": {str(place): state.changes() for place, state in enumerate(self._states)},
            "kept": self.kept(),
            "accountant": None if self._noise is None else self._noise.state(),
        }
        try:
            memory.save(self.file, state)
        except CheckpointError as error:
            if self._noise is not None:
                raise CheckpointError(
                    f"round {server_round} is not saved, so its model is not sent: a resumed run would not count its "
                    f"epsilon. Start the run again when this is mended: {error}"
                ) from None
            if not self._full:
                logger.warning("round %d is not saved: %s; the training goes on", server_round, error)
            self._full = True
        else:
            self._full = False

    def _give_back(self) -> None:
        """Set the attributes of the strategies as they were after the last finished round."""
        for place, attributes in self._attributes.items():
            self._states[int(place)].restore(attributes)


def _read_latest(file: Path) -> dict[str, Any]:
    """Return the checkpoint itself, and never the one before it, which lacks the epsilon of a round."""
    try:
        return memory.read(file)
    except NewerFormat:
        raise
    except CheckpointError as error:
        raise CheckpointError(f"{error}; an earlier one would count too little epsilon: restore this file") from None


def _difference(given: ArrayRecord, saved: ArrayRecord) -> str:
    """Return the name of an array that only one model has, or that has another shape or dtype; "" if none does."""
    forms = [{name: (tuple(each.shape), each.dtype) for name, each in model.items()} for model in (given, saved)]
    return next((name for name in {**forms[0], **forms[1]} if forms[0].get(name) != forms[1].get(name)), "")
