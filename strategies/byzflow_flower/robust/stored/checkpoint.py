"""Checkpoints of a Flower run, from which `Robust` resumes when the server app is started again."""

import hashlib
from collections.abc import Callable, Iterable, Mapping
from logging import getLogger
from pathlib import Path
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from byzflow.aggregation.state import as_checkpoint_error, has_checkpoint
from byzflow.checkpoints import global_model
from byzflow.checkpoints.exclusions import EXCLUDED
from byzflow.checkpoints.run_folder import ACCOUNTANT, DISCARDED, FLOWER_FILE, RunFolder, WarnOnce, read_exclusions
from byzflow.common.arrays.partial_state import FROZEN_KEY
from byzflow.common.files.lookup import is_regular_file
from byzflow.common.files.output_files import keep_earlier_result, replace_file
from byzflow.errors import CheckpointError, FederationError, NotWritten
from byzflow_flower.arrays.npy import encode_array
from byzflow_flower.robust.nodes.sizes import NodeSizes
from byzflow_flower.robust.rounds import Wrapper
from byzflow_flower.robust.run import RobustRun
from byzflow_flower.robust.stored.run_settings import RunSettings
from byzflow_flower.robust.stored.stored_metrics import EVALUATE, SERVER, TRAIN, StoredMetrics
from byzflow_flower.robust.stored.strategy_state import StrategyState
from byzflow_flower.robust.upgrade import upgrade_checkpoint
from byzflow_flower.robust.wrapped.start_call import StartCall
from byzflow_flower.robust.wrapped.wrapping import list_nested_strategies

logger = getLogger("flwr")  # Flower's own
Evaluate = Callable[[int, ArrayRecord], MetricRecord | None]


def prepare_checkpoint_file(folder: str | Path) -> Path:
    """Create the folder and return the checkpoint's absolute path. Raises CheckpointError before the run starts."""
    path = Path(folder).absolute()
    try:
        path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise CheckpointError(f"checkpoint={str(folder)!r} must be a folder for this run: {error.strerror}") from None
    return path / FLOWER_FILE


class _ModelFile:
    """The model beside a checkpoint. A file of that name is kept unless it has the model of the saved run."""

    def __init__(self, checkpoint: Path, saved: Mapping[str, Any]) -> None:
        self._path = checkpoint.with_name(global_model.GLOBAL_MODEL_FILE)
        sha256 = global_model.hash_file(self._path)
        self.sha256 = sha256 if saved and global_model.is_saved_model(sha256, saved) else ""  # if it is this run's

    def write(self, arrays: Mapping[str, Any]) -> None:
        """Raises NotWritten."""
        content = global_model.encode_global_model(arrays)
        try:
            if not self.sha256 and is_regular_file(self._path):
                keep_earlier_result(self._path)
            replace_file(self._path, content)
        except OSError as error:
            raise NotWritten(f"{self._path} is not written: {error.strerror}") from None
        self.sha256 = hashlib.sha256(content).hexdigest()


class ResumableRun(Strategy):
    """Runs a `Robust`, and saves each round of training. If the folder has a checkpoint, it resumes after its rounds.

    Flower counts the rounds of each start from 1. So a resumed run repeats its finished rounds without clients, and
    takes their results from the checkpoint. Round numbers, metrics and a custom loop then match an uninterrupted run.

    The wrapped strategies are saved with their changing attributes, such as the moments of FedAdam. With a privacy
    accountant no round may be lost, because its epsilon would be.

    Raises
    ------
    CheckpointError : the file is damaged, or no checkpoint of a Flower run.
    FederationError : the checkpoint has another model, more rounds than this run, or as many with other settings.
    """

    def __init__(self, robust: Wrapper, run: RobustRun, folder: RunFolder) -> None:
        self.strategy = robust
        self.file = folder.file
        if run.has_opened_checkpoint:
            raise FederationError(
                f"a Robust runs only once with {self.file}: make a new Robust with the same folder to resume that run, "
                "or with another folder to begin a new one"
            )
        self._run = run
        self._folder = folder
        self._trail = run.trail
        self._trail.unsaved = []
        self._noise = noise = run.aggregator.noise
        self._settings = RunSettings(_describe_options(robust, run), list_nested_strategies(robust.strategy))
        self._states = [
            StrategyState(layer, (ACCOUNTANT,) if noise and layer is noise.wrapper else ())
            for layer in list_nested_strategies(robust)[1:]
        ]
        self.rounds: int | None = None  # of the whole run; a strategy's own loop may not tell them
        self.model = ArrayRecord()
        self._metrics = StoredMetrics(folder.history)
        self._discarded_rounds: int | None = 0  # None in a run that began without this count
        self._attributes: Mapping[str, Mapping[str, Any]] = {}  # of the strategies, as the checkpoint has them
        self._attacking_grid: Any = None  # the memory of its simulated attackers belongs into the checkpoint
        self._attack_state: Mapping[str, Any] = {}  # as the checkpoint has it
        self._save_failure = WarnOnce(logger.warning)
        self._model_checked = False
        self._log_was_disabled = logger.disabled
        saved = folder.load(upgrade_checkpoint, is_private=noise is not None) if has_checkpoint(self.file) else {}
        if saved:
            self._restore(saved)
        else:
            logger.info("Each round is saved to %s", self.file)
        self._model_file = _ModelFile(self.file, saved)
        if folder.keeps_rounds:
            folder.outputs = self._trail.list_outputs()
            self._trail.suspect_history = folder.suspects
        self._lacks_first_save = folder.begin()
        self.finished = folder.resumed_rounds
        self._trail.abandoned = folder.abandoned

    def _restore(self, saved: Mapping[str, Any]) -> None:
        with as_checkpoint_error(self.file):
            self._discarded_rounds = saved.get(DISCARDED)
            self.model = ArrayRecord({name: encode_array(values) for name, values in saved["model"].items()})
            self._metrics.load(saved)
            self._settings.load(saved)
            self._attributes = saved["strategy"]
            self._attack_state = saved.get("attack", {})
            self._run.aggregator.frozen_checksums = saved.get("metadata", {}).get(FROZEN_KEY, "")
            self._run.aggregator.model.infinite = saved.get("infinite")
            self._restore_strategies()
            self._run.nodes.set_state(saved["kept"]["nodes"])
            self._run.load_state(saved["kept"]["memory"] | {EXCLUDED: read_exclusions(saved)}, self.file)
            if self._noise is not None:
                self._noise.restore_accountant(saved[ACCOUNTANT], self.file)

    def prepare_call(self, call: StartCall) -> None:
        """Take the number of rounds from a call of `start`, and let its evaluation skip the finished ones."""
        if (rounds := call.get_argument("num_rounds")) is not None:
            self.rounds = max(self.rounds or 1, rounds)  # a strategy's own `start` may run a shorter phase first
        if (evaluate := call.get_argument("evaluate_fn")) is not None:
            call.set_argument("evaluate_fn", self.skip_finished_evaluations(evaluate))

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        if self._attacking_grid is None and hasattr(grid, "_get_attack_state"):
            self._attacking_grid = grid
            if self._attack_state:
                self._attacking_grid._set_attack_state(self._attack_state)
        self._settings.record_config(config)
        if server_round > self.finished:
            self.model = arrays
            if self._lacks_first_save:
                self._lacks_first_save = False
                self._save_round(0)
            messages = self.strategy.configure_train(server_round, arrays, config, grid)
            self._settings.record_config(config)
            return messages
        if not self._model_checked:
            self._model_checked = True
            if name := _find_mismatched_array(arrays, self.model):
                raise FederationError(f"{self.file} holds another model (array {name!r} differs): use another folder")
            self._log_resumption()
            with as_checkpoint_error(self.file):
                self._trail.restore(self._metrics.pop_audits(), self.file)
            logger.disabled = True  # Flower would log each finished round again
            self._restore_strategies()  # the strategy's own loop may have set them for a new run
        return []

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        if server_round <= self.finished:
            if server_round == self.finished:
                self._restore_strategies()  # the loop may have counted the finished rounds again
            return self.model.copy(), self._metrics.get(TRAIN, server_round)
        try:
            arrays, metrics = self.strategy.aggregate_train(server_round, replies)
            self.model = self.model if arrays is None else arrays
            self._metrics.add(TRAIN, server_round, metrics)
            for audit in self._trail.unsaved or ():
                self._metrics.add_audit(*audit)
            self._save_round(server_round)
        finally:
            self._trail.write_saved_round()
        return arrays, metrics

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Return the messages of an evaluation. The checkpoint has none of its last round, so that is evaluated."""
        if server_round < self.finished:
            return []
        self.close()
        return self.strategy.configure_evaluate(server_round, arrays, config, grid)

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        if server_round < self.finished:
            return self._metrics.get(EVALUATE, server_round)
        return self._metrics.add(EVALUATE, server_round, self.strategy.aggregate_evaluate(server_round, replies))

    def summary(self) -> None:
        self.strategy.summary()

    def skip_finished_evaluations(self, evaluate: Evaluate) -> Evaluate:
        """Wrap the server's own evaluation, so that finished rounds take its result from the checkpoint."""

        def evaluate_or_load(server_round: int, arrays: ArrayRecord) -> MetricRecord | None:
            if server_round < self.finished:
                return self._metrics.get(SERVER, server_round)
            return self._metrics.add(SERVER, server_round, evaluate(server_round, arrays))

        return evaluate_or_load

    def check_stopped_run(self) -> None:
        """Raise FederationError if the stored run, which `should_stop` ends at once, has other settings."""
        self._settings.check_finished_run(self.file, rounds_key="")

    def finish(self) -> None:
        """Let the folder have the final model, also if this call has trained no round, and the audit its digest."""
        if not self.model:  # a strategy's own loop may have called no step
            return
        with self._save_failure.catch():
            self._model_file.write({name: array.numpy() for name, array in self.model.items()})
            self._trail.record_model(self._model_file.sha256)

    def close(self) -> None:
        """Enable Flower's log again, also if the run ends among its finished rounds."""
        logger.disabled = self._log_was_disabled

    def _log_resumption(self) -> None:
        """Log how many rounds are done. Raises FederationError if the run has fewer, or is another finished one."""
        if self.rounds is None:
            logger.info("Resumed from %s: %d rounds are done", self.file, self.finished)
            return
        if self.finished > self.rounds:
            raise FederationError(
                f"{self.file} holds {self.finished} rounds, this run has {self.rounds}: use another folder"
            )
        resumed = f"Resumed from {self.file}: {self.finished} of {self.rounds} rounds are done"
        if self.finished < self.rounds:
            logger.info("%s", resumed)
        else:
            self._settings.check_finished_run(self.file, "num_rounds")
            logger.warning("%s, so no client trains; to train on, raise num_rounds", resumed)

    def _save_round(self, server_round: int) -> None:
        """Write the checkpoint, and then the model. A failure is a warning, unless it loses spent privacy."""
        arrays = {name: array.numpy() for name, array in self.model.items()}
        memory = self._run.collect_state()
        state = {
            EXCLUDED: memory.pop(EXCLUDED, {}),
            "rounds": server_round,
            "model": arrays,
            "strategy": {str(index): state.collect_changes() for index, state in enumerate(self._states)},
            "kept": {"nodes": self._run.nodes.get_state(), "memory": memory},
            ACCOUNTANT: None if self._noise is None else self._noise.dump_accountant(),
            global_model.EARLIER_MODEL: self._model_file.sha256,
        }
        if not server_round:  # this run has written no model yet
            state[global_model.OTHER_MODELS] = dict.fromkeys(global_model.hash_model_files(self.file).values())
        if checksums := self._run.aggregator.frozen_checksums:
            state["metadata"] = {FROZEN_KEY: checksums}
        if infinite := self._run.aggregator.model.infinite:
            state["infinite"] = sorted(infinite)
        if self._discarded_rounds is not None:
            state[DISCARDED] = self._discarded_rounds
        if self._attacking_grid is not None and (attack_state := self._attacking_grid._get_attack_state()):
            state["attack"] = attack_state
        if self._trail.suspect_history is not None:
            state |= self._run.make_checkpoint_notes(self._trail.suspect_history)
        state |= self._settings.store()
        if self._noise is None:
            with self._save_failure.catch(CheckpointError):
                self._folder.save(state, self._metrics.store)
                self._model_file.write(arrays)
            return
        try:
            self._folder.save(state, self._metrics.store)
        except CheckpointError as error:
            raise CheckpointError(
                f"round {server_round} is not saved, so its model is not sent: a resumed run would not count its "
                f"epsilon. Fix this and start the run again: {error}"
            ) from None
        with self._save_failure.catch():
            self._model_file.write(arrays)

    def _restore_strategies(self) -> None:
        """Set the attributes of the strategies as they were after the last finished round."""
        for index, attributes in self._attributes.items():
            self._states[int(index)].restore(attributes)


def _describe_options(robust: Wrapper, run: RobustRun) -> dict[str, Any]:
    rule = run.rule
    options: dict[str, Any] = {"aggregator": str(rule.aggregator), "f": rule.f, "fraction": rule.fraction}
    options |= {name: sorted(nodes) for name, nodes in run.get_node_options().items()}
    options |= {"heads": run.receiver.heads, "differences": run.aggregator.reader.patterns}
    options |= {"per_layer": rule.per_layer, "max_validated": run.receiver.max_validated}
    options |= {name: getattr(robust, name) for name in ("trained", "buffers", "buffer_names")}
    options["tied"] = sorted(run.aggregator.model.ties.leaders.items())
    sizes = run.nodes.sizes
    if isinstance(sizes, NodeSizes):
        options["sizes"] = sorted((node, float(size)) for node, size in sizes.get_declared().items())
    else:
        options["sizes"] = sizes and sizes.description
    return options | {"examples_cap": robust.examples_cap, "server_loss": rule.has_validation}


def _find_mismatched_array(initial: ArrayRecord, saved: ArrayRecord) -> str:
    """Return the name of an array that only one model has, or that has another shape or dtype; "" if none does."""
    forms = [{name: (tuple(array.shape), array.dtype) for name, array in model.items()} for model in (initial, saved)]
    return next((name for name in {**forms[0], **forms[1]} if forms[0].get(name) != forms[1].get(name)), "")
