"""An attack against an aggregator, step by step, with the state that both keep."""

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from byzflow.aggregation.attack_extras import AttackInputs, follows_clock
from byzflow.aggregation.participation import aggregate_round
from byzflow.aggregation.sender_history import HISTORY, declares_history
from byzflow.attackers.job_attack import Row, add_local_inputs, run_attack
from byzflow.common.arrays.numerics import is_finite
from byzflow.engine.extras import PerRow
from byzflow.engine.result import Aggregation
from byzflow.errors import ByzflowError, NonFiniteRows, NotEnoughSenders, SpecError
from byzflow.operators import Attack, Operator
from byzflow_lightning.virtual_workers.step_loss import StepLoss

LAST_MOMENTA = "last momenta"  # a part of the state


class AttackStep:
    """Aggregation of the workers' vectors under an attack.

    `state` holds the state of `attack` and `aggregator`, and is empty at the start. The attack gets all inputs that it
    declares: the aggregator as `against`, the aggregator's state, and the last aggregate as `center`. Raises SpecError
    for an attack that needs more.
    """

    run_round: Callable[..., Aggregation] = staticmethod(aggregate_round)
    _remembers_center = False  # whether the attack keeps a `center` of its own
    _momentum = 0.0  # of the workers, if the aggregator must see their gradients without it

    def __init__(self, aggregator: Operator, attack: Attack | None, n: int, f: int, momentum: float = 0.0) -> None:
        if declares_history(aggregator):
            self._momentum = momentum
        self.aggregator, self.attack, self.f = aggregator, attack, f
        self.state: dict[str, dict[str, Any]] = {}
        self.milliseconds = 0.0  # of the last step
        trial_rows = [{"": row[None] if aggregator.needs_matrices else row} for row in torch.eye(n) + 1]
        trial_loss = (lambda row: row[""].norm()) if aggregator.needs_server_loss else None
        try:
            self.aggregate(trial_rows[:f], trial_rows[f:], True, trial_loss, trial_rows[0], trial_rows[:f])
        except ByzflowError as error:
            raise SpecError(f"{aggregator}, attacked by {attack or 'nobody'}, does not run: {error}") from None
        self.state = {}

    def aggregate(
        self,
        byzantine: Sequence[Row],
        honest: Sequence[Row],
        audit: bool,
        step_loss: StepLoss | None = None,
        model: Row | None = None,
        descents: Sequence[Row] | None = None,
    ) -> Aggregation:
        """Return the aggregate of the Byzantine and the honest workers' vectors, with weights if `audit` is True.

        Without an attack, the Byzantine workers send their own vectors, `byzantine`. An attack may start from them.
        A `LocalAttack` also gets the `model`, and the Byzantine workers' `descents`.
        Raises RowsError if no vector can be used.
        """
        start = time.perf_counter()
        state = self.state.get("aggregator")
        if step_loss is not None:
            state = {**(state or {}), "server_loss": step_loss}
        inputs = AttackInputs(self.aggregator, _move_attackers_last(state or {}, self.f), own=list(byzantine) or None)
        inputs = add_local_inputs(self.attack, inputs, model, descents, gradients=True)
        sent = list(byzantine) if self.attack is None else self._run_attack(self.attack, honest, inputs)
        if self._momentum:
            aggregation = self._aggregate_momenta([*sent, *honest], audit, state)
        else:
            aggregation = self.run_round(self.aggregator, [*sent, *honest], f=self.f, audit=audit, extras=state)
        self.state["aggregator"] = dict(aggregation.state)
        if self.attack is not None and "center" in self.attack.accepts and not self._remembers_center:
            self.state["attack"]["center"] = aggregation.value  # there, a checkpoint holds it
        self.milliseconds = 1000 * (time.perf_counter() - start)
        return aggregation

    def _aggregate_momenta(self, rows: list[Row], audit: bool, extras: Mapping[str, Any] | None) -> Aggregation:
        """Aggregate the gradients that led to these momenta, and return the momentum of that aggregate.

        In a momentum, one rare sample stands out for many steps, and would look like a lasting fault.
        """
        if LAST_MOMENTA not in self.state:
            zero = {name: torch.zeros_like(tensor) for name, tensor in rows[-1].items()}
            self.state[LAST_MOMENTA] = {"sent": [zero] * len(rows), "aggregate": zero}
        last = self.state[LAST_MOMENTA]
        rate = 1 - self._momentum
        gradients = []
        for worker, row in enumerate(rows):
            gradients.append(_interpolate_rows(last["sent"][worker], row, 1 / rate))
            if all(map(is_finite, row.values())):
                last["sent"][worker] = {name: tensor.clone() for name, tensor in row.items()}
        aggregation = self.run_round(self.aggregator, gradients, f=self.f, audit=audit, extras=extras)
        last["aggregate"] = _interpolate_rows(last["aggregate"], aggregation.value, rate)
        return replace(aggregation, value=last["aggregate"])

    def _run_attack(self, attack: Attack, honest: Sequence[Row], inputs: AttackInputs) -> list[Row]:
        """Return the attackers' vectors: NaN, which is rejected, if too few honest vectors are usable."""
        state = self.state.setdefault("attack", {})
        try:
            rows, next_state = run_attack(attack, honest, inputs, state)
        except NonFiniteRows, NotEnoughSenders:
            if follows_clock(attack):
                state["round"] = state.get("round", 0) + 1
            return self.f * [{name: torch.full_like(tensor, torch.nan) for name, tensor in honest[0].items()}]
        state.update(next_state)
        self._remembers_center = "center" in next_state
        return rows

    def forget_vectors(self, aggregator_state: dict[str, Any]) -> None:
        """Drop the state that does not fit new parameters. The attack keeps the number of the step."""
        round = self.state.get("attack", {}).get("round", 0)
        self.state = {"aggregator": aggregator_state}
        if self.attack is not None and follows_clock(self.attack):
            self.state["attack"] = {"round": round}

    def state_dict(self, zero: Row) -> dict[str, Any]:
        """Return the state as tensors, lists and numbers, with `zero` in place of vectors that do not exist yet."""
        return {
            role: {
                name: _fill_missing_entries(value, zero) if isinstance(value, PerRow) else value
                for name, value in state.items()
            }
            for role, state in self.state.items()
        }

    def list_per_row_names(self) -> list[str]:
        """Return the parts of the aggregator's state that have one entry for each worker."""
        return [name for name, value in self.state.get("aggregator", {}).items() if isinstance(value, PerRow)]

    def load_state_dict(self, state: Mapping[str, Mapping[str, Any]], per_row: Collection[str] = ()) -> None:
        """Load a `state_dict`. Raises SpecError if it holds entries that the operator does not know."""
        state = dict(state)
        last_momenta = state.pop(LAST_MOMENTA, None)
        if HISTORY in per_row and HISTORY not in self.aggregator.accepts:  # any aggregator may follow "auto"
            state["aggregator"] = {name: value for name, value in state["aggregator"].items() if name != HISTORY}
            per_row = set(per_row) - {HISTORY}
        operators = {"aggregator": self.aggregator, "attack": self.attack}
        for role, entries in state.items():
            operator = operators.get(role)
            if unknown := entries.keys() - (operator.accepts if operator is not None else set()):
                raise SpecError(f"the checkpoint holds {', '.join(sorted(unknown))}, unknown to {role} {operator}")
        self.state = {role: dict(entries) for role, entries in state.items() if operators.get(role) is not None}
        if last_momenta is not None and self._momentum:
            self.state[LAST_MOMENTA] = dict(last_momenta)
        for name in per_row:  # these entries follow their workers if some are rejected
            self.state["aggregator"][name] = PerRow(self.state["aggregator"][name])


def _interpolate_rows(start: Row, end: Row, weight: float) -> Row:
    return {name: tensor + weight * (end[name] - tensor) for name, tensor in start.items()}


def _move_attackers_last(state: Mapping[str, Any], f: int) -> dict[str, Any]:
    """Return the aggregator's state in the order of an attack's search. The workers begin with the f attackers."""
    moved = dict(state)
    for name, value in state.items():
        if isinstance(value, PerRow):
            moved[name] = PerRow([*value[f:], *value[:f]])
    return moved


def _fill_missing_entries(entries: PerRow, zero: Row) -> list[Any]:
    """Return the entries with zeros in place of None, because all ranks must store the same structure."""
    tensor = next((entry for entry in entries if isinstance(entry, Tensor)), None)
    has_vectors = any(isinstance(entry, Mapping) for entry in entries)
    filler = zero if has_vectors else None if tensor is None else torch.zeros_like(tensor)
    return [filler if entry is None else entry for entry in entries]
