"""All private names of Lightning and torchmetrics that byzflow uses. Each stands in a table that is checked.

This module imports neither library: plain DDP and FSDP work without them.
"""

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from copy import deepcopy
from dataclasses import replace
from importlib import import_module
from typing import Any

from torch import Tensor, nn

from byzflow.common.private_names import PrivateNames, check_private_names
from byzflow.common.torch_internals import check_torch, get_children

LIGHTNING_NAMES = (  # the owners lie within `lightning.pytorch` or `pytorch_lightning`
    PrivateNames(":LightningModule", "_current_fx_name _on_before_batch_transfer _trainer"),
    PrivateNames(":Trainer", "_checkpoint_connector _logger_connector _results _signal_connector"),
    PrivateNames(":Trainer", "_fit_impl _run_stage _teardown"),
    PrivateNames(".trainer.call", "_interrupt"),
    PrivateNames(".loops:_FitLoop", "_combined_loader _data_fetcher _data_source _restarting _should_accumulate"),
    PrivateNames(".loops:_FitLoop", "advance done on_advance_start on_run_end run setup_data"),
    PrivateNames(".loops:_FitLoop", "_loaded_from_state_dict _resuming_from_checkpoint"),
    PrivateNames(".loops:_TrainingEpochLoop", "_batches_that_stepped _results advance done on_run_start reset run"),
    PrivateNames(".loops:_TrainingEpochLoop", "automatic_optimization on_advance_end"),
    PrivateNames(".loops:_TrainingEpochLoop", "_broadcast_sigterm_tensor"),
    PrivateNames(".callbacks:WeightAveraging", "_average_model"),
    PrivateNames(".callbacks:EarlyStopping", "_run_early_stopping_check"),
    PrivateNames(".tuner.lr_finder", "_LRCallback"),
    PrivateNames(".loops:_EvaluationLoop", "_combined_loader _data_fetcher _data_source _results setup_data"),
    PrivateNames(".loops:_EvaluationLoop", "_store_dataloader_outputs on_run_end on_run_start run"),
    PrivateNames(".loops:_EvaluationLoop", "_on_evaluation_epoch_end"),
    PrivateNames(".utilities:CombinedLoader", "_mode flattened limits"),
    PrivateNames(".trainer.connectors.data_connector:_DataLoaderSource", "dataloader"),
    PrivateNames(".plugins:Precision", "_after_closure"),
    PrivateNames(".strategies:DDPStrategy", "_ddp_comm_hook _ddp_kwargs"),
    PrivateNames(".strategies.launchers:_MultiProcessingLauncher", "get_extra_results"),
    PrivateNames(".trainer.connectors.checkpoint_connector:_CheckpointConnector", "dump_checkpoint"),
    PrivateNames(".trainer.connectors.checkpoint_connector:_CheckpointConnector", "_loaded_checkpoint"),
    PrivateNames(".callbacks:ModelCheckpoint", "_last_checkpoint_saved _last_global_step_saved"),
    PrivateNames(".callbacks:ModelCheckpoint", "_save_last_checkpoint _save_topk_checkpoint"),
    PrivateNames(".callbacks:ModelCheckpoint", "_defer_save_until_validation"),
    PrivateNames(".loops:_FitLoop", "_combined_loader_states_to_load on_advance_end on_run_start skip"),
    PrivateNames(".utilities:CombinedLoader", "_load_state_dicts _state_dicts"),
    PrivateNames(".loops.fetchers:_PrefetchDataFetcher", "batches"),
    PrivateNames(".trainer.connectors.logger_connector.result:_ResultCollection", "_forked_name _get_cache log"),
    PrivateNames(".trainer.connectors.logger_connector.result:_ResultMetric", "_computed _forward_cache"),
    PrivateNames(".trainer.connectors.signal_connector:_SignalConnector", "_sigterm_notifier_fn received_sigterm"),
    PrivateNames(".trainer.connectors.signal_connector:_SignalConnector", "_slurm_sigusr_handler_fn"),
    PrivateNames(
        ".trainer.connectors.signal_connector:_SignalConnector", "register_signal_handlers _original_handlers"
    ),
)
TORCHMETRICS_NAMES = (
    PrivateNames(
        "torchmetrics:Metric",
        "_computed _defaults _forward_cache _is_synced _reductions _sync_dist _to_sync _update_count",
    ),
)
BATCH_TRANSFER_HOOK = "_on_before_batch_transfer"
EARLY_STOPPING_CHECK = "_run_early_stopping_check"
SAVE_LAST_METHOD = "_save_last_checkpoint"
SAVE_TOP_METHOD = "_save_topk_checkpoint"
SIGTERM_HANDLER = "_sigterm_notifier_fn"
SIGTERM_BROADCAST = "_broadcast_sigterm_tensor"
REQUEUE_HANDLER = "_slurm_sigusr_handler_fn"
FIT_METHOD = "_fit_impl"
STAGE_METHOD = "_run_stage"
BEFORE_STEP_METHOD = "_after_closure"  # of a precision plugin. It runs the hooks and the clipping
EVALUATION_END_METHOD = "_store_dataloader_outputs"  # it reduces the metrics of a loader
KILL_METHOD = "_terminate_all"
STEPPED_BATCHES_KEY = "_batches_that_stepped"
UNSAVED_CHECKPOINT_FIELDS = (  # that a resumed ModelCheckpoint lacks
    *("_last_checkpoint_saved", "_last_global_step_saved", "_defer_save_until_validation", "current_score"),
)


def list_private_names(package: str) -> list[PrivateNames]:
    """Return the table for "lightning.pytorch" or "pytorch_lightning", and for its Fabric."""
    fabric = "lightning.fabric" if package == "lightning.pytorch" else "lightning_fabric"
    table = [replace(entry, owner=package + entry.owner) for entry in LIGHTNING_NAMES]
    observer = PrivateNames(f"{fabric}.strategies.launchers.subprocess_script:_ChildProcessObserver", KILL_METHOD)
    return [*table, observer, PrivateNames(f"{fabric}.wrappers:_FabricModule", "_forward_module")]


def check_lightning(trainer_or_module: Any) -> None:
    """Raise ByzflowError if torch, or the package of Lightning that an object comes from, lacks a name."""
    check_torch()
    roots = {kind.__module__.partition(".")[0] for kind in type(trainer_or_module).__mro__}
    for package in ("lightning.pytorch", "pytorch_lightning"):
        if package.partition(".")[0] in roots:
            check_private_names(list_private_names(package))


def check_all_names() -> None:
    """Raise ByzflowError if the package `lightning` or torchmetrics lacks a name."""
    check_private_names([*list_private_names("lightning.pytorch"), *TORCHMETRICS_NAMES])


@contextmanager
def override_attributes(owner: Any, /, **values: Any) -> Iterator[None]:
    """Give some attributes of an object these values within the block, and then their earlier ones."""
    earlier = {name: getattr(owner, name) for name in values}
    try:
        for name, value in values.items():
            setattr(owner, name, value)
        yield
    finally:
        for name, value in earlier.items():
            setattr(owner, name, value)


# Modules


def unwrap_fabric_module(model: nn.Module) -> nn.Module:
    inner = get_children(model).get("_forward_module")
    return model if inner is None else inner


def get_trainer(module: Any) -> Any:
    """Return the Trainer of a module, or None."""
    return module._trainer


def get_running_hook(module: Any) -> str:
    """Return the name of the hook that the Trainer runs now, or ""."""
    return module._current_fx_name or ""


def log_as_training_step(module: Any) -> AbstractContextManager[None]:
    """Let `module.log` work as in `training_step`. Other hooks may not log steps."""
    return override_attributes(module, _current_fx_name="training_step")


# Strategies and plugins


def get_spawning_launcher_class(package: str) -> Any:
    return import_module(f"{package}.strategies.launchers")._MultiProcessingLauncher


def is_spawned_rank(trainer: Any) -> bool:
    """Return whether the launcher of a Trainer that runs has started this process, by spawn or fork."""
    return hasattr(trainer.strategy.launcher, "get_extra_results")


def list_process_observers() -> list[threading.Thread]:
    """Return the threads by which Lightning's launcher kills all ranks once one has failed."""
    return [thread for thread in threading.enumerate() if hasattr(thread, KILL_METHOD)]


def end_after_exception(trainer: Any, exception: BaseException) -> None:
    """Call the hooks `on_exception` and tear a Trainer down, as Lightning does except in spawned ranks."""
    import_module(f"{find_package(trainer)}.trainer.call")._interrupt(trainer, exception)
    trainer._teardown()


def find_package(trainer: Any) -> str:
    """Return "lightning.pytorch" or "pytorch_lightning", also for a subclass of a Trainer."""
    return type(get_signal_connector(trainer)).__module__.partition(".trainer.")[0]


def get_ddp_options(strategy: Any) -> Any:
    """Return the dict of arguments that a DDPStrategy will pass to DistributedDataParallel."""
    return strategy._ddp_kwargs


def has_communication_hook(strategy: Any) -> bool:
    """Return whether a strategy was given `ddp_comm_hook`. Those for FSDP have no such option."""
    return getattr(strategy, "_ddp_comm_hook", None) is not None


# The Trainer and its loops


def list_hook_owners(trainer: Any, hook: str) -> list[Any]:
    """Return the callbacks, and then the module, as far as they define a hook."""
    is_overridden = import_module(f"{find_package(trainer)}.utilities.model_helpers").is_overridden
    return [owner for owner in (*trainer.callbacks, trainer.lightning_module) if is_overridden(hook, owner)]


def get_checkpoint_connector(trainer: Any) -> Any:
    """Return the object whose method `dump_checkpoint` collects each checkpoint."""
    return trainer._checkpoint_connector


def get_loaded_checkpoint(trainer: Any) -> Any:
    """Return the checkpoint from which a Trainer resumes, until its loops start. Without one, it is empty."""
    return trainer._checkpoint_connector._loaded_checkpoint


def get_train_fetcher(trainer: Any) -> Any:
    return trainer.fit_loop._data_fetcher


def get_loader_states(trainer: Any) -> Any:
    return trainer.fit_loop._combined_loader._state_dicts()


def load_loader_states(trainer: Any, states: list[Any]) -> None:
    trainer.fit_loop._combined_loader._load_state_dicts(states)


def discard_loader_states(trainer: Any) -> None:
    """Keep the fit loop from loading the states of the loaders that its checkpoint has."""
    trainer.fit_loop._combined_loader_states_to_load = []


def list_epoch_metrics(trainer: Any) -> list[str]:
    """Return the names that the training has logged with `on_epoch`."""
    return [entry.meta.name for entry in trainer.fit_loop.epoch_loop._results.values() if entry.meta.on_epoch]


def get_averaged_model(weight_averaging: Any) -> Any:
    return weight_averaging._average_model


def get_signal_connector(trainer: Any) -> Any:
    return trainer._signal_connector


def raise_after_sigterm(trainer: Any) -> None:
    """End the run as Lightning does after a batch. Its handler only sets a flag."""
    if trainer.received_sigterm:
        raise import_module(f"{find_package(trainer)}.utilities.exceptions").SIGTERMException


def keep_signal_handler(trainer: Any, number: int) -> None:
    """Let the current handler of a signal outlast the run, after which Lightning would restore the earlier one."""
    get_signal_connector(trainer)._original_handlers.pop(number, None)


def is_accumulating(trainer: Any) -> bool:
    """Return whether no optimizer steps after this batch."""
    return bool(trainer.fit_loop._should_accumulate())


def is_searching_learning_rate(trainer: Any) -> bool:
    search_class = import_module(f"{find_package(trainer)}.tuner.lr_finder")._LRCallback
    return any(isinstance(callback, search_class) for callback in trainer.callbacks)


def list_train_loaders(trainer: Any) -> list[Any]:
    combined = trainer.fit_loop._combined_loader
    return [] if combined is None else list(combined.flattened)


def get_data_source(loop: Any) -> Any:
    """Return the object whose method `dataloader` gives a loop the user's loaders."""
    return loop._data_source


def combine_loaders(trainer: Any, loaders: Any, mode: str) -> Any:
    """Return loaders as a CombinedLoader, unless they are one."""
    combined_class = import_module(f"{find_package(trainer)}.utilities").CombinedLoader
    return loaders if isinstance(loaders, combined_class) else combined_class(loaders, mode)


def is_sequential(combined: Any) -> bool:
    return bool(combined._mode == "sequential")


def get_combined_loader(loop: Any) -> Any:
    return loop._combined_loader


def convert_combined_loaders(loop: Any, convert: Callable[[Any], Any]) -> None:
    """Replace the CombinedLoaders of a loop and its fetcher. They differ if the loop has not run since a reload."""
    if loop._combined_loader is not None:
        loop._combined_loader = convert(loop._combined_loader)
    if loop._data_fetcher is not None:
        combined = convert(loop._data_fetcher.combined_loader)
        loop._data_fetcher.setup(combined)
        loop._data_fetcher.iterator = combined


def clear_restart_flags(loop: Any) -> None:
    """Let a loop that was loaded from a checkpoint run as if it had never stopped."""
    for name in ("_restarting", "_loaded_from_state_dict", "_resuming_from_checkpoint"):
        setattr(loop, name, False)


# Logged values


def get_loop_metrics(trainer: Any) -> dict[str, Any]:
    """Return the metrics for callbacks of the running loop alone."""
    return dict(trainer._logger_connector.metrics["callback"])


def list_result_collections(trainer: Any) -> list[Any]:
    fit = trainer.fit_loop.epoch_loop
    return [loop._results for loop in (fit, fit.val_loop, trainer.validate_loop, trainer.test_loop)]


def list_epoch_ends(trainer: Any) -> list[tuple[Any, str]]:
    """Return the methods that begin just before the callbacks' hooks of an epoch's end, with their owners."""
    evaluations = trainer.fit_loop.epoch_loop.val_loop, trainer.validate_loop, trainer.test_loop
    training = trainer.fit_loop.epoch_progress, "increment_processed"
    return [training, *((loop, "_on_evaluation_epoch_end") for loop in evaluations)]


def get_active_results(trainer: Any) -> Any:
    """Return the result collection of the running loop, or None."""
    return trainer._results


def compute_logged_value(results: Any, entry: Any, on_step: bool) -> tuple[Any, Any]:
    """Return the value of an entry as callbacks get it, and the cached object, which each new value replaces."""
    value = results._get_cache(entry, on_step)
    return value, entry._forward_cache if on_step else entry._computed


def list_logged_names(results: Any, entry: Any, on_step: bool) -> tuple[str, ...]:
    """Return the name of an entry, and that with "_step" or "_epoch" if it has both."""
    return tuple(dict.fromkeys(results._forked_name(entry, on_step)))


# torchmetrics


def get_reductions(metric: Any) -> Mapping[str, Any]:
    """Return the function that merges the ranks' values, or None, for each entry of a metric's state."""
    reductions: Mapping[str, Any] = metric._reductions
    return reductions


def list_growing_entries(metric: Any) -> list[str]:
    """Return the entries of a metric's state that are lists of tensors."""
    return [key for key, default in metric._defaults.items() if isinstance(default, list)]


def has_default_sync(metric: Any) -> bool:
    """Return whether a metric merges the ranks' states as torchmetrics does. MeanAveragePrecision does so for boxes."""
    base = import_module("torchmetrics").Metric
    cls = type(metric)
    if metric.dist_sync_fn is not None or cls.sync is not base.sync:
        return False
    if cls._sync_dist.__module__ == "torchmetrics.detection.mean_ap":
        return "segm" not in metric.iou_type
    return cls._sync_dist is base._sync_dist


def is_synced_on_compute(metric: Any) -> bool:
    return bool(metric._to_sync and not metric._is_synced and metric.distributed_available_fn())


def needs_sync(metric: Any) -> bool:
    """Return whether `compute` would communicate."""
    return metric._computed is None and is_synced_on_compute(metric)


def count_updates(metric: Any) -> int:
    return int(metric._update_count)


def has_samples(metric: Any) -> bool:
    """Return whether a metric was updated. A compute group or `merge_state` fills its state without counting that."""
    if metric._update_count:
        return True
    for key, default in metric._defaults.items():
        value = getattr(metric, key)
        if isinstance(default, Tensor) and isinstance(value, Tensor):
            if not value.equal(default.to(value)):
                return True
        elif isinstance(value, list) and value:
            return True
    return False


def set_cached_result(metric: Any, result: Any) -> None:
    metric._computed = result


def compute_without_sync(metric: Any, compute: Callable[[], Any], update_count: int) -> Any:
    """Return a new result from the present state, as if it came from so many updates."""
    metric._computed = None
    with override_attributes(metric, _to_sync=False, _update_count=update_count):
        return compute()


@contextmanager
def discard_updates(metric: Any) -> Iterator[None]:
    """Restore the state of a metric at the end."""
    state, count = {key: _copy_state(getattr(metric, key)) for key in metric._defaults}, metric._update_count
    try:
        yield
    finally:
        for key, value in state.items():
            setattr(metric, key, value)
        metric._update_count, metric._computed = count, None


def _copy_state(value: Any) -> Any:
    if isinstance(value, list):
        return [_copy_state(part) for part in value]
    return value.detach().clone() if isinstance(value, Tensor) else deepcopy(value)
