"""Aggregation at one node of a federation: on a pool, as a preview for attackers, and with the linear solver."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from copy import copy
from dataclasses import replace
from typing import Any

from torch import Tensor

from byzflow.actors.subtask import Pool, SubTask
from byzflow.aggregation.layers import join_layers
from byzflow.aggregation.participation import aggregate_round
from byzflow.aggregation.server_round import RoundResult, skip_round
from byzflow.errors import NotEnoughSenders, RowsError, SpecError
from byzflow.federation.attack_inputs import Target
from byzflow.learning.description.schema import Description
from byzflow.learning.linear_rounds import take_server_step
from byzflow.learning.linear_solver import CONVERGED, LinearSolver
from byzflow.learning.robust_fit import FIT
from byzflow.peers.network.messages import Heard, NodeId
from byzflow.peers.vector_aggregator import Outcome, VectorAggregator, VectorCall
from byzflow.verdicts.rounds import SOLVER_CONVERGED, SOLVER_RUNNING

SOLVER_STATE = "solver state"  # no extra of an operator has a space


class NodeAggregator(VectorAggregator):
    """The rounds of one node of a federation."""

    solver: LinearSolver | None = None
    """Turns each aggregate into the step of the model "linear"."""
    description: Description | None = None
    """The solver needs it."""
    _is_preview = False

    @property
    def is_monitored(self) -> bool:
        """A solver's gradients cancel each other, so they are not compared."""
        return super().is_monitored and self.solver is None and not self._is_preview

    async def aggregate_on_pool(self, pool: Pool, *inputs: Any) -> Outcome:
        """Return the outcome of `aggregate(*inputs)`, computed by a worker. `server_loss` can only run here."""
        if self.server_loss is not None:
            return self.aggregate(*inputs)
        call = VectorCall(self, *inputs)
        options = call.add_extras(self.collect_extras(call.senders))
        task = SubTask(aggregate_round, call.args, options, name=str(self.operator), max_retries=1)
        try:
            call.step = await pool.run_subtask(task)
        except (NotEnoughSenders, RowsError, SpecError) as problem:
            return self._make_outcome(call, skip_round(self, call, problem))
        return self._run_call(call)

    def preview(self, heard: Heard, server: Any = None) -> Outcome:
        """Return the outcome that `aggregate` would have, with weights. The memory does not change."""
        trial = copy(self)
        trial.audit = True
        trial.recorded = False
        trial._is_preview = True
        trial._loss_check = copy(self._loss_check)
        return trial.aggregate(heard, server=server)

    def describe_target(self, honest: Sequence[NodeId], attackers: Sequence[NodeId]) -> Target:
        """Return this aggregator as an attack on the vectors of these honest nodes knows it."""
        state = self.collect_extras([*honest, *attackers])
        if self.bridges:
            state["bridges"] = [node in self.bridges for node in (*honest, *attackers)]
        center = self._last_result
        if center is None and "center" in self.operator.vector_names:  # a checkpoint holds only the state
            center = join_layers(state.get("center"))
        return Target("", tuple(honest), state, center)

    def _make_outcome(self, call: VectorCall, result: RoundResult) -> Outcome:
        outcome = super()._make_outcome(call, result)
        if self.solver is None:
            return outcome
        if result.step is not None:
            step = self._take_solver_step(self.solver, outcome.value, call.vectors, outcome.rejected)
            if FIT in self.state[SOLVER_STATE]:  # the step no longer comes from the aggregate
                self.last_weights = {}
            outcome = replace(outcome, value=step, weights=self.last_weights)
        return replace(outcome, solver=SOLVER_CONVERGED if has_solver_converged(self.state) else SOLVER_RUNNING)

    def _take_solver_step(
        self, solver: LinearSolver, aggregate: Tensor, vectors: Mapping[NodeId, Tensor], rejected: Collection[NodeId]
    ) -> Any:
        gradients = {str(node): vector for node, vector in vectors.items() if node not in rejected}
        before = self.state.get(SOLVER_STATE, {})
        step, self.state[SOLVER_STATE] = take_server_step(
            solver, aggregate, gradients, before, self.f, self.round_index, self.description
        )
        return step

    def _log(self, level: int, line: str) -> None:
        if not self._is_preview:
            super()._log(level, line)


def has_solver_converged(state: Mapping[str, Any]) -> bool:
    """Return whether the solver in this state of a `NodeAggregator` has found the optimum."""
    return CONVERGED in state.get(SOLVER_STATE, {})
