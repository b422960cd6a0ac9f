"""One `fit` under `RobustGossip`: its steps, and the model that validation and checkpoints get."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from logging import getLogger
from typing import Any

import torch
from torch import Tensor

from byzflow.aggregation.model_arrays import is_statistic
from byzflow.common.module_arrays import is_plain_tensor
from byzflow.common.numerics import is_finite
from byzflow.errors import ModelError
from byzflow.peers.gossip_peer import GossipPeer
from byzflow.peers.module_state import State, hash_rounded
from byzflow.peers.module_warnings import format_names, list_changed, sample_arrays
from byzflow_lightning.gossip_site.other_callbacks import DeferredAverage, find_callbacks, warn_of_changing_arrays
from byzflow_lightning.gossip_site.ranks import Site
from byzflow_lightning.internals import get_averaged_model

log = getLogger("byzflow")
MAX_ROUNDING_RATIO = 0.01  # of a round's update; hooks that undo their own change leave less


class GossipRun:
    """`steps` counts the optimizer steps since the last mix. With `shows_own`, validation gets unmixed models."""

    def __init__(self, trainer: Any, peer: GossipPeer, local: Sequence[str], shows_own: bool) -> None:
        self._shows_own = shows_own
        self._trainer = trainer
        self._site = Site(trainer, peer, local)
        self._module = self._site.module
        self._global_step = trainer.global_step  # a checkpoint is restored by now
        self._samples: dict[str, Tensor] = {}
        self._unmixed: State | None = None
        self._validated: Tensor | None = None  # the parameters after the forward passes of a validation
        self._wait_counts: list[tuple[Any, int]] = []
        self._is_validated = False
        self._has_left = False
        self._can_resume = False  # a subclass of the callback may replace the hook that does it
        self._mixes = 0
        self._has_shown_first_model = False
        self._has_warned_of_first_model = False
        self._has_warned_of_plateau = False
        self._averages: list[DeferredAverage] = []
        self._unaveraged: dict[str, Any] | None = None
        self.steps = 0

    def join(self, saved: Mapping[str, Any]) -> None:
        """`saved` is the result of `read_unmixed` in a resumed run, or empty."""
        if saved:
            self._load_unmixed(saved)
        trainer = self._trainer
        if trainer.is_global_zero:
            warn_of_changing_arrays(trainer, self._module)
        self._site.call_peer(GossipPeer.__enter__)
        for callback in find_callbacks(trainer, "WeightAveraging"):
            self._averages.append(DeferredAverage(get_averaged_model(callback), trainer.lightning_module))
        for average, updates in zip(self._averages, saved.get("average_updates", ()), strict=False):
            average.pending_updates = updates

    def begin_batch(self, counts_steps: bool) -> None:
        self._can_resume = True
        self._unaveraged = None
        self.resume_training()
        if counts_steps and not self._trainer.lightning_module.automatic_optimization:
            self._samples = sample_arrays(self._find_trained())

    def end_batch(self) -> None:
        """Lightning does not count the steps of a plain optimizer under manual optimization."""
        if not self._count_steps() and not self._trainer.lightning_module.automatic_optimization:
            self.steps += not self._samples or bool(list_changed(self._samples, self._find_trained()))

    def mix(self) -> None:
        self._count_steps()  # a subclass of the callback may replace the hook after each batch
        if self.steps:
            self.steps = 0
            self._mixes += 1
            self._is_validated = False
            is_broken = not all(is_finite(array) for array in self._find_trained().values() if is_plain_tensor(array))
            self._site.call_peer(GossipPeer.mix)
            for optimizer in self._trainer.optimizers:
                is_built_in = type(optimizer).__module__.startswith("torch.optim.")  # others may store Inf on purpose
                if is_broken or is_built_in:
                    _reset_broken_states(optimizer)
            if self._site.finished:
                self._trainer.should_stop = True

    def update_averages(self) -> None:
        """An average waits for the next mix, unless the run stops before its first one."""
        for average in self._averages:
            would_stay_empty = self._trainer.should_stop and average.average.n_averaged == 0
            if self._shows_own or not self.steps or would_stay_empty:
                average.apply_updates()

    def end_epoch(self) -> None:
        """Keep the model for pending updates: if the run stops here, Lightning replaces it by the average."""
        self.update_averages()
        self._unaveraged = None
        if any(average.pending_updates for average in self._averages):
            self._unaveraged = deepcopy(self._trainer.lightning_module.state_dict())

    def begin_validation(self) -> None:
        """Load the last common model. Another validation of that model does not use up the patience."""
        if self.steps and self._unmixed is None and self._can_resume and not self._shows_own:
            self._note_first_model()
            self._unmixed = self._module.read()
            self._module.load(self._site.common)
            if self._is_validated:
                self._warn_of_plateau()
                for callback in find_callbacks(self._trainer, "EarlyStopping"):
                    self._wait_counts.append((callback, callback.wait_count))
                    callback.wait_count -= 1
        self._is_validated = True

    def end_validation(self) -> None:
        """A forward pass may constrain the weights, as with `max_norm`. Only a later change is deliberate."""
        if self._unmixed is not None:
            with suppress(ModelError):
                self._validated = self._module.read().parameters

    def restore_model(self) -> None:
        unmixed, self._unmixed = self._unmixed, None
        if unmixed is not None:
            self._load_if_unchanged(unmixed)
        self._validated = None

    def resume_training(self) -> None:
        self.restore_model()
        while self._wait_counts:
            callback, count = self._wait_counts.pop()
            callback.wait_count = count

    def replace_unmixed(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Return a state dict with the last common model. The addresses of arrays also reveal tied and renamed ones."""
        if not self.steps or self._shows_own:
            return state_dict
        self._note_first_model()
        arrays = self._find_arrays()
        common = self._module.name_arrays(self._site.common)
        names = {(arrays[name].data_ptr(), common[name].shape): name for name in common.keys() & arrays.keys()}
        for key, array in state_dict.items():
            if is_plain_tensor(array) and (name := names.get((array.data_ptr(), array.shape))):
                state_dict[key] = common[name].to("cpu", array.dtype, copy=True)
        return state_dict

    def read_unmixed(self) -> dict[str, Any]:
        """Return this peer's own model for a resumed run, and hashes of the common one; nothing right after a mix."""
        if not self.steps or self._shows_own:
            return {}
        with suppress(ModelError):  # a hook has added or removed arrays
            own = self._unmixed or self._module.read()
            if is_finite(own.parameters):  # a run could not start from NaN
                common = self._module.name_arrays(self._site.common)
                hashes = {name: hash_rounded(array) for name, array in common.items()}
                updates = [average.pending_updates for average in self._averages]
                return {"arrays": self._module.name_arrays(own), "hashes": hashes, "average_updates": updates}
        return {}

    def finish(self) -> None:
        if self._has_left:
            return
        if self._has_shown_first_model and self._mixes <= 1:
            self._warn_of_first_model()
        if self._unaveraged is not None:
            for average in self._averages:
                average.complete_result(self._unaveraged)
        self._has_left = True
        self.steps = 0
        self._site.call_peer(lambda peer: peer.__exit__(None))
        for average in self._averages:  # later validations and checkpoints use it
            average.copy_module()

    def warn_of_replaced_model(self) -> None:
        common = sample_arrays(self._module.name_arrays(self._site.common))
        if self._trainer.is_global_zero and (names := list_changed(common, self._find_arrays())):
            log.warning(
                f"a hook or forward has changed {format_names(names)} after the last mix, so peers may differ in them: "
                "average weights with Lightning's WeightAveraging, or declare them with local="
            )

    def close(self) -> None:
        self._site.close()
        for average in self._averages:
            average.close()

    def _load_unmixed(self, saved: Mapping[str, Any]) -> None:
        """Load the result of `read_unmixed`, but keep the arrays that the user has changed since."""
        arrays = self._module.name_arrays(self._module.read())
        changed = []
        for name, array in arrays.items():
            if saved["hashes"].get(name) == hash_rounded(array):
                arrays[name] = saved["arrays"][name]
            else:
                changed.append(name)
        if changed and self._trainer.is_global_zero:
            log.warning(
                f"arrays have changed since the checkpoint was saved ({format_names(changed)}), so they resume without "
                "the steps since its last mix: to lose none, use a checkpoint from right after a mix"
            )
        self._module.load(self._module.join_arrays(arrays))

    def _count_steps(self) -> int:
        steps: int = self._trainer.global_step - self._global_step
        self._global_step += steps
        self.steps += steps
        return steps

    def _note_first_model(self) -> None:
        """Warn at once if no further epoch follows, since such a run may be long."""
        if not self._mixes:
            self._has_shown_first_model = True
            if self._trainer.current_epoch + 1 == self._trainer.max_epochs:
                self._warn_of_first_model()

    def _warn_of_first_model(self) -> None:
        if self._trainer.is_global_zero and not self._has_warned_of_first_model:
            self._has_warned_of_first_model = True
            log.warning(
                "until the peers first mix, validations and checkpoints get the model from before the training: set "
                'every_n_steps to their interval, or between_mixes="own"'
            )

    def _load_if_unchanged(self, unmixed: State) -> None:
        """Replace the common model by this peer's own, unless a hook has loaded other weights since.

        Both first get the buffers that a hook has set, such as a calibrated threshold.
        """
        common = self._site.common
        tolerance = MAX_ROUNDING_RATIO * unmixed.parameters.dist(common.parameters)
        expected = [common.parameters] if self._validated is None else [common.parameters, self._validated]
        with suppress(ModelError):  # a hook has added or removed arrays
            current = self._module.read()
            if any(current.parameters.dist(parameters) <= tolerance for parameters in expected):
                self._copy_changed_buffers(current, (unmixed, common))
                self._module.load(unmixed)

    def _copy_changed_buffers(self, current: State, targets: Sequence[State]) -> None:
        common = self._module.split_buffers(self._site.common)
        for name, array in self._module.split_buffers(current).items():
            is_running = is_statistic(name) or name.endswith("num_batches_tracked")
            if not is_running and not torch.equal(array, common[name]):
                for target in targets:
                    self._module.split_buffers(target)[name].copy_(array)

    def _warn_of_plateau(self) -> None:
        has_plateau = any(config.reduce_on_plateau for config in self._trainer.lr_scheduler_configs)
        spans_epochs = self.steps > self._trainer.num_training_batches
        if has_plateau and spans_epochs and self._trainer.is_global_zero and not self._has_warned_of_plateau:
            self._has_warned_of_plateau = True
            log.warning(
                "validation gets the same mixed model in several epochs, so ReduceLROnPlateau may lower the learning "
                "rate too early: lower every_n_steps, or raise its patience"
            )

    def _find_arrays(self) -> dict[str, Tensor]:
        parameters, buffers = self._module.find_arrays()
        return parameters | buffers

    def _find_trained(self) -> dict[str, Tensor]:
        parameters = self._trainer.lightning_module.named_parameters()
        return {name: array for name, array in parameters if array.requires_grad}


def _reset_broken_states(optimizer: Any) -> None:
    """A mix replaces parameters with NaN, but their moments would bring it back with the next step."""
    for parameter, state in list(optimizer.state.items()):
        values = state.values() if isinstance(state, dict) else ()
        arrays = [value for value in values if is_plain_tensor(value) and value.is_floating_point()]
        if all(map(is_finite, arrays)):
            continue
        if isinstance(optimizer, torch.optim.Adagrad):  # only its constructor creates a state
            for array in arrays:
                array.zero_()
        else:
            del optimizer.state[parameter]
