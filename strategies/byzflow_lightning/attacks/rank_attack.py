"""An attack on the gradients of DDP's ranks.

Rank 0 computes it for all attackers. So they collude also if it draws random numbers, and its state is on the rank that
writes the checkpoints.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import reduce
from logging import getLogger
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from byzflow.aggregation.arrays.layers import split_layers
from byzflow.aggregation.attack_extras import AttackInputs
from byzflow.aggregation.state import state_to_extras
from byzflow.attackers.descent import DescentProbe
from byzflow.attackers.job_attack import (
    Row,
    add_local_inputs,
    get_wanted_class,
    run_attack_by_sender,
    try_attack,
)
from byzflow.common.arrays.numerics import is_finite
from byzflow.errors import ByzflowError, NonFiniteRows, NotEnoughSenders, SpecError, format_error
from byzflow.operators import Attack
from byzflow_lightning.reducer.faults.fault_log import MAX_TEXT_CHARS, gather_texts
from byzflow_lightning.reducer.robust_reducer import RobustReducer
from byzflow_lightning.virtual_workers.worker_step import get_trainable_parameters

log = getLogger("byzflow_lightning")


class RankAttack:
    """One `fit` under an attack. Every rank must call each method.

    `steps` counts the reductions. On rank 0, `memory` is the attack's state, and `center` the last aggregate.
    """

    def __init__(self, trainer: Any, attack: Attack, attackers: Sequence[int]) -> None:
        self._attack = attack
        self._attackers = attackers
        self._honest = [rank for rank in range(trainer.world_size) if rank not in attackers]
        self._rank = trainer.global_rank
        self._device = trainer.strategy.root_device
        self._group = trainer.strategy.model.process_group
        self._scaler = getattr(trainer.precision_plugin, "scaler", None)
        self._optimizer = trainer.optimizers[0] if trainer.optimizers else None
        self._module = trainer.lightning_module
        self._parameters: Row = dict(get_trainable_parameters(self._module))  # then those that DDP reduces
        self._dtype = reduce(torch.promote_types, (p.dtype for p in self._parameters.values()), torch.float32)
        self._descents: list[Row] = []  # of this step's batches
        self._has_new_aggregate = False
        self._has_warned_of_unfrozen = False
        self.reducer: RobustReducer | None = getattr(trainer.strategy, "reducer", None)
        self.strategy = trainer.strategy
        self.steps = 0
        self.memory: dict[str, Any] = {}
        self.center: Row | None = None

    def run_trial(self) -> None:
        """Raise SpecError on all ranks if the attack does not run on this model."""
        against = "mean" if self.reducer is None else self.reducer.aggregator
        arguments = self._attack, self._parameters, len(self._honest), against
        if problem := self._call_on_first_rank(lambda: try_attack(*arguments, gradients=True)):
            raise SpecError(problem)

    def add_descent(self, probe: DescentProbe) -> None:
        """Keep the descent direction of a batch. Only attackers call this."""
        self._descents.append(probe.get_directions(dict(self._module.named_parameters())))

    @torch.no_grad()
    def replace_gradient(self, by_parameter: dict[Tensor, Tensor]) -> None:
        """Write the attack into an attacker's gradient. That of an honest rank keeps its bits."""
        self._parameters = {name: p for name, p in self._module.named_parameters() if p in by_parameter}
        self._warn_of_unfrozen()
        gradients = {name: by_parameter[parameter] for name, parameter in self._parameters.items()}
        scale = self._read_scale()
        own = self._flatten(gradients) / scale
        if self.reducer is not None and not self.reducer.has_usable_gradient:
            own.fill_(torch.nan)
        vectors = self._gather(own)
        descents = self._gather_descents(own)
        inputs = self._collect_defence()
        if problem := self._call_on_first_rank(lambda: self._write_attack(vectors, descents, inputs)):
            raise ByzflowError(f"{self._attack.name} has failed in step {self.steps}: {problem}")
        dist.scatter(own, vectors or None, 0, self._group)
        if self._rank in self._attackers:
            for name, part in self._split(own * scale).items():
                gradients[name].copy_(part)
        self.steps += 1
        self._has_new_aggregate = True

    @torch.no_grad()
    def read_aggregate(self) -> None:
        """Keep the result of a reduction for an attack that needs it. Call it after each backward pass."""
        is_new, self._has_new_aggregate = self._has_new_aggregate, False
        is_skipped = self.reducer is not None and self.reducer.audit.skipped
        if self._rank or not is_new or is_skipped or "center" not in self._attack.vector_names:
            return
        gradients = {name: torch.zeros_like(p) if p.grad is None else p.grad for name, p in self._parameters.items()}
        aggregate = self._flatten(gradients) / self._read_scale()
        if is_finite(aggregate):
            self.center = self._split(aggregate)

    def _write_attack(self, vectors: list[Tensor], descents: list[Tensor], inputs: AttackInputs) -> None:
        """Replace the attackers' vectors: by NaN, if too few honest ones are usable."""
        honest = {rank: self._split(vectors[rank]) for rank in self._honest if is_finite(vectors[rank])}
        own = [self._split(vectors[rank]) for rank in self._attackers]
        inputs = replace(inputs, center=self.center, own=own, clock=self.steps)
        if inputs.against_state:
            state = state_to_extras(inputs.against_state, [*honest, *self._attackers])
            inputs = replace(inputs, against_state=state)
        directions = [self._split(descents[rank]) for rank in self._attackers] if descents else None
        model = {name: parameter.detach() for name, parameter in self._parameters.items()}
        inputs = add_local_inputs(self._attack, inputs, model, directions, gradients=True)
        try:
            rows, self.memory = run_attack_by_sender(self._attack, honest, inputs, self.memory)
        except NonFiniteRows, NotEnoughSenders:
            rows = len(own) * [self._split(torch.full_like(vectors[0], torch.nan))]
        for rank, row in zip(self._attackers, rows, strict=True):
            vectors[rank] = self._flatten(row)

    def _collect_defence(self) -> AttackInputs:
        if self.reducer is None:
            return AttackInputs("mean")
        if "against_state" not in self._attack.accepts:
            return AttackInputs(self.reducer.aggregator)
        return AttackInputs(*self.reducer._collect_defence(self._optimizer, self._parameters))

    def _gather_descents(self, own: Tensor) -> list[Tensor]:
        if get_wanted_class(self._attack) is None:
            return []
        mean = torch.zeros_like(own)
        for descent in self._descents:
            mean += self._flatten(descent) / len(self._descents)
        self._descents = []
        return self._gather(mean)

    def _gather(self, own: Tensor) -> list[Tensor]:
        """Return the vectors of all ranks on rank 0, and none on the others."""
        vectors = [] if self._rank else [torch.empty_like(own) for _ in range(self._group.size())]
        dist.gather(own, vectors or None, 0, self._group)
        return vectors

    def _call_on_first_rank(self, function: Callable[[], None]) -> str:
        """Return its error on all ranks, or ""."""
        problem = ""
        if self._rank == 0:
            try:
                with torch.autocast(self._device.type, enabled=False):
                    function()
            except SpecError as error:
                problem = str(error)
            except Exception as error:  # a plugin chooses its own error
                log.exception("%s has failed", self._attack.name)
                problem = format_error(error)
        return gather_texts([problem], MAX_TEXT_CHARS, self._group, self._device)[0][0]

    def _warn_of_unfrozen(self) -> None:
        unfrozen = get_trainable_parameters(self._module).keys() - self._parameters.keys()
        if unfrozen and not self._rank and not self._has_warned_of_unfrozen:
            self._has_warned_of_unfrozen = True
            log.warning("AttackedDDP does not attack layers that were frozen at the start, such as %s", min(unfrozen))

    def _read_scale(self) -> float:
        return 1.0 if self._scaler is None else float(self._scaler.get_scale())

    def _flatten(self, row: Row) -> Tensor:
        return torch.cat([row[name].to(self._device, self._dtype).reshape(-1) for name in self._parameters])

    def _split(self, vector: Tensor) -> Row:
        row: Row = split_layers(vector, {name: p.shape for name, p in self._parameters.items()})
        return row
