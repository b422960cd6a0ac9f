"""Values that only other ranks have logged. This rank's loggers and callbacks get them as if it had logged them too."""

from collections import defaultdict
from functools import partial
from typing import Any

import torch

from byzflow_lightning import internals
from byzflow_lightning.ddp.hooks import Method, Patches


class ReceivedValues:
    """Adds the values to Lightning's results, until these are reset or this rank logs the name again."""

    def __init__(self, trainer: Any, patches: Patches) -> None:
        self._trainer = trainer
        # By the id of the results, `on_step` and "log" or "callback"; then by name
        self._values: dict[tuple[int, bool, str], dict[str, torch.Tensor]] = defaultdict(dict)
        for results in internals.list_result_collections(trainer):
            patches.wrap_around(results, "metrics", partial(self._collect_metrics, results))
            patches.wrap_around(results, "reset", partial(self._reset_results, results))

    def add_value(self, name: str, value: float, on_step: bool, is_for_loggers: bool, is_for_callbacks: bool) -> None:
        results = internals.get_active_results(self._trainer)
        tensor = torch.tensor(value, device="cpu")
        if is_for_loggers:
            self._values[id(results), on_step, "log"][name] = tensor
        if is_for_callbacks and (results.training or not on_step):
            self._values[id(results), on_step, "callback"][name] = tensor
            self._trainer.callback_metrics[name] = tensor  # which does not ask empty results

    def discard_value(self, name: str, on_step: bool) -> None:
        if self._values:
            results = internals.get_active_results(self._trainer)
            for reader in ("log", "callback"):
                self._values[id(results), on_step, reader].pop(name, None)

    def _collect_metrics(self, results: Any, collect: Method, on_step: bool) -> Any:
        metrics = collect(on_step)
        if self._values:
            for reader in ("log", "callback"):
                metrics[reader].update(self._values[id(results), on_step, reader])
        return metrics

    def _reset_results(self, results: Any, reset: Method, metrics: bool | None = None, fx: str | None = None) -> None:
        reset(metrics, fx)
        if fx is None:
            for key in [key for key in self._values if key[0] == id(results)]:
                del self._values[key]
