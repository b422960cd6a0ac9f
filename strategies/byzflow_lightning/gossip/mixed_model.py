"""The last mixed model, which validations and best checkpoints get between two mixes, while training keeps its own."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from logging import getLogger
from typing import Any

from torch import Tensor

from byzflow.aggregation.arrays.model_arrays import is_statistic
from byzflow.common.arrays.module_arrays import locate_array
from byzflow.common.arrays.numerics import is_finite, view_bits
from byzflow.errors import ModelError
from byzflow.peers.module_state import State, hash_rounded
from byzflow.peers.module_warnings import format_names, list_changed, sample_arrays
from byzflow_lightning.gossip.ranks import Site

log = getLogger("byzflow")
MAX_ROUNDING_RATIO = 0.01  # of a round's update; hooks that undo their own change leave less


class MixedModel:
    """Loads the site's common model into the module, and later the peer's own again."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._module = site.module
        self._own: State | None = None  # while the module holds another model
        self._is_replaced = False
        self._has_warned = False
        self._validated: Tensor | None = None

    def load(self) -> None:
        self.restore()
        self._own = self._module.read()
        self._module.load(self._site.common)

    def begin_forward_passes(self) -> None:
        """Note whether a hook has swapped in other weights, such as an average."""
        if self._own is not None:
            common = self._module.split_state(self._site.common)
            samples = sample_arrays({name: common[name] for name in self._module.layers})
            self._is_replaced = bool(list_changed(samples, self._module.find_arrays()[0]))

    def end_forward_passes(self) -> None:
        """Validation may constrain the weights, as with `max_norm`. Only a later change is deliberate."""
        if self._own is not None:
            with suppress(ModelError):
                self._validated = self._module.read().parameters

    def restore(self, may_wait: bool = False) -> None:
        """Load the peer's own model, unless a hook has loaded other weights. With `may_wait`, it may yet undo that."""
        if self._own is None:
            return
        common = self._site.common.parameters
        tolerance = 0 if may_wait else MAX_ROUNDING_RATIO * self._own.parameters.dist(common).nan_to_num(0, 0)
        expected = [common]
        if self._validated is not None and not (may_wait and self._is_replaced):
            expected.append(self._validated)
        with suppress(ModelError):  # a hook has added or removed arrays
            current = self._module.read()
            if any(current.parameters.dist(parameters) <= tolerance for parameters in expected):
                self._copy_changed_buffers(current, self._own)
                self._module.load(self._own)
            elif may_wait:
                return
            elif not self._has_warned:
                self._has_warned = True
                log.warning(
                    "a hook has changed the weights after a validation between two mixes, so training continues from "
                    'them, without the steps since the last mix: mix before each validation, or set between_mixes="own"'
                )
        self._own = None
        self._validated = None

    @contextmanager
    def lend_own(self) -> Iterator[None]:
        """Let the module hold the peer's own model for a checkpoint, and then the validated one again."""
        own, validated = self._own, None
        if own is not None:
            with suppress(ModelError):  # a hook has added or removed arrays
                validated = self._module.read()
        if own is None or validated is None:
            yield
            return
        if not self._is_replaced:
            self._copy_changed_buffers(validated, own)
        self._module.load(own)
        self._own = None
        try:
            yield
        finally:
            self._module.load(validated)
            self._own = own

    def replace_arrays(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Return a state dict with the common model. The addresses of arrays also reveal tied and renamed ones."""
        if self._own is not None:
            return state_dict
        parameters, buffers = self._module.find_arrays()
        common = self._module.split_state(self._site.common)
        names = {locate_array(array): name for name, array in (parameters | buffers).items() if name in common}
        names.pop(None, None)
        for key, array in state_dict.items():
            if name := names.get(locate_array(array)):
                state_dict[key] = common[name].to("cpu", array.dtype, copy=True)
        return state_dict

    def read_own(self) -> dict[str, Any]:
        """Return the peer's own model for a resumed run, and hashes of the arrays in the checkpoint's state dict."""
        with suppress(ModelError):  # a hook has added or removed arrays
            current = self._module.read()
            own, saved = current, self._site.common
            if self._own is not None:
                own, saved = self._own, current
                if not self._is_replaced:
                    self._copy_changed_buffers(current, own)
            if is_finite(own.parameters):  # a run could not continue from NaN
                hashes = {name: hash_rounded(array) for name, array in self._module.name_arrays(saved).items()}
                return {"arrays": self._module.name_arrays(own), "hashes": hashes}
        return {}

    def read_mixed(self) -> dict[str, Any]:
        """Return the last mixed model for a run that resumes from the peer's own, and hashes of that one's arrays."""
        with suppress(ModelError):  # a hook has added or removed arrays
            own = self._module.name_arrays(self._module.read())
            hashes = {name: hash_rounded(array) for name, array in own.items()}
            return {"mixed": self._module.name_arrays(self._site.common), "hashes": hashes}
        return {}

    def resume_mixed(self, saved: Mapping[str, Any]) -> dict[str, Any]:
        """Load a result of `read_mixed`, and return one of `read_own`. Edited arrays stay, so the join mixes them."""
        own = self._module.name_arrays(self._module.read())
        names = [name for name in own if saved["hashes"].get(name) == hash_rounded(own[name])]
        mixed = {name: saved["mixed"][name].to(own[name]) for name in names}
        self._module.load(self._module.join_arrays(own | mixed))
        return {**saved, "arrays": own, "hashes": {name: hash_rounded(array) for name, array in mixed.items()}}

    def resume_own(self, saved: Mapping[str, Any], before: State, is_peer: bool) -> None:
        """Add the steps in a result of `read_own` to the common model. `before` was the module's before it joined."""
        common = self._module.name_arrays(self._site.common)
        edited = []
        for name, array in self._module.name_arrays(before).items():
            if name not in saved["hashes"]:  # it is edited, or the checkpoint lacks it
                continue
            if saved["hashes"][name] != hash_rounded(array):
                edited.append(name)
                continue
            own = saved["arrays"][name].to(array)
            if name in self._module.layers:  # the last mixed models of the peers differ a little
                common[name] = own.where(common[name] == array, own + (common[name] - array))
            else:
                common[name] = own
        if edited and is_peer:
            log.warning(
                f"arrays have changed since the checkpoint was saved ({format_names(edited)}), so they resume without "
                "the steps since its last mix: to lose none, use a checkpoint from right after a mix"
            )
        self._module.load(self._module.join_arrays(common))

    def _copy_changed_buffers(self, current: State, own: State) -> None:
        """Give both models the buffers that a hook has set, such as a calibrated threshold."""
        common = self._module.split_buffers(self._site.common)
        own_buffers = self._module.split_buffers(own)
        for name, array in self._module.split_buffers(current).items():
            is_running = is_statistic(name) or name.endswith("num_batches_tracked")
            if not is_running and not view_bits(array).equal(view_bits(common[name])):
                common[name].copy_(array)
                own_buffers[name].copy_(array)
