"""Moments and step counts of optimizers as an ArrayRecord, which a client keeps between rounds."""

from collections.abc import Sequence
from typing import Any

import torch
from flwr.app import ArrayRecord
from torch import Tensor
from torch.optim import Optimizer

from byzflow.errors import SpecError
from byzflow_lightning.packages import Callback


def save_optimizer_states(optimizers: Sequence[Optimizer]) -> ArrayRecord:
    """Return the states as arrays named optimizer/parameter/kind/name. They may hold tensors and numbers only."""
    arrays: dict[str, Tensor] = {}
    for k, optimizer in enumerate(optimizers):
        for parameter, state in optimizer.state_dict()["state"].items():
            for name, value in state.items():
                if not isinstance(value, Tensor | bool | int | float):
                    raise SpecError(
                        f"{type(optimizer).__name__} stores {name}, a {type(value).__name__}: keep_optimizer can "
                        "carry tensors and numbers only, so set it to False"
                    )
                kind = "tensor" if isinstance(value, Tensor) else "number"
                dtype = torch.float64 if isinstance(value, float) else None
                arrays[f"{k}/{parameter}/{kind}/{name}"] = torch.as_tensor(value, dtype=dtype).detach().cpu()
    return ArrayRecord(arrays)


class LoadOptimizers(Callback):
    """Load a state that `save_optimizer_states` returned. Learning rates and other settings do not change."""

    def __init__(self, record: ArrayRecord) -> None:
        self.record = record

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        states: list[dict[int, dict[str, Any]]] = [{} for _ in trainer.optimizers]
        for key, value in self.record.to_torch_state_dict().items():
            k, parameter, kind, name = key.split("/", 3)
            state = states[int(k)].setdefault(int(parameter), {})
            state[name] = value if kind == "tensor" else value.item()
        for optimizer, restored in zip(trainer.optimizers, states, strict=True):
            optimizer.load_state_dict({**optimizer.state_dict(), "state": restored})
