"""The rounds of the model "linear" with f > 0 that follow its short steps.

The short steps end at the *protected model*. It withstands attackers, but it has not converged, and the aggregator
has moved it even if all sites are honest. So the server goes on:

1. It searches the pooled fit by L-BFGS, which an attacker can mislead.
2. It accepts that fit only if the sites' summed loss is at most a small tolerance above that of the protected model.
   This sum lacks the f sites that gain most. So it is at least the sum of n - f honest sites.
3. After a refusal these f sites count less, and the search starts again. At last the protected model stays.
4. It moves each parameter a little, to measure the curvature. `byzflow.learning.linear.coefficient_marks` needs it.
   With f = 0, only this step follows the converged fit.

A site's change of loss follows from its gradients at both models, by the trapezoid rule. This is exact for a
regression, and an estimate for classes. All points are offsets from the protected model.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor

from byzflow.learning.linear_solver import CONVERGED, State, take_quasi_newton_step

SHORT_STEP_ROUNDS = 60
FIT = "fit"
"""The key of a `RobustFit` in the solver's state."""
# Times the curvature along the intercept, this is the cost of an error of 0.1 in each row's score.
LOSS_TOLERANCE = 0.005
# By chance alone, a site with half of the rows costs the others so much for each parameter.
CHANCE_TOLERANCE = 0.25
# Gradients do not show the true variance, so assume an r2 of 0.6.
USUAL_NOISE_VARIANCE = 0.4
REFUSED_WEIGHT_FACTOR = 0.5
MAX_SEARCHES = 4
# The way to an acceptable fit may lead over points that are refused.
MAX_REFUSED_ROUNDS = 10
# No attacker may send the model to numbers from which float32 cannot return.
MAX_MOVE_NORM = 1.0
MAX_WAITING_ROUNDS = 3
PROBE_LENGTH = 0.02
MAX_PROBES = 250  # each takes a round
START, SCALE, SEARCH, PROBE, DONE = "start", "scale", "search", "probe", "done"


def _make_empty() -> Tensor:
    return torch.empty(0, dtype=torch.float64, device="cpu")


@dataclass(frozen=True)
class Shape:
    """The layout of a flat linear model: the weights of each output, and then the intercepts."""

    length: int
    outputs: int
    """0 if the data are no table, so that no coefficients are printed."""

    @property
    def free_parameters(self) -> list[int]:
        """The indices of all parameters but those of the first class: only the differences of scores matter."""
        if self.outputs == 0:
            return []
        inputs = self.length // self.outputs - 1
        first = min(1, self.outputs - 1)
        weights = range(first * inputs, self.outputs * inputs)
        return [*weights, *range(weights.stop + first, self.length)]

    @property
    def chance_loss(self) -> float:
        """The loss that a large honest site costs the others by chance alone."""
        noise_variance = USUAL_NOISE_VARIANCE if self.outputs == 1 else 1.0
        return CHANCE_TOLERANCE * noise_variance * len(self.free_parameters)

    @property
    def probes(self) -> list[int]:
        """The parameters whose curvature is measured; none if they are too many."""
        indices = self.free_parameters
        return indices if len(indices) <= MAX_PROBES else []


@dataclass
class RobustFit:
    """The progress of a fit. Checkpoints store its fields, and no tensor of them is changed in place."""

    position: Tensor
    """The point at which the model is, (d,)."""
    target: Tensor
    """The point at which the next gradients are needed."""
    result: Tensor
    """The point at which the model stays if the run ends now."""
    phase: str = START
    senders: str = ""
    waiting_rounds: int = 0
    first_gradients: Tensor = field(default_factory=_make_empty)
    """Those of the sites at the protected model, (n, d)."""
    tolerance: float = 0.0
    weights: Tensor = field(default_factory=_make_empty)
    searches: int = 0
    refused_rounds: int = 0
    search: State = field(default_factory=dict)
    is_pooled: bool = False
    """Whether the result is the fit in which all sites count in full."""
    gradient: Tensor = field(default_factory=_make_empty)
    """The sum of the sites' gradients at the result, (d,)."""
    curvature: Tensor = field(default_factory=_make_empty)
    """The change of that sum with each of `Shape.probes`, one in each row: (probes, probes)."""

    @property
    def is_on_trial(self) -> bool:
        """Whether the model is away from the result, for a search or a probe."""
        return not torch.equal(self.position, self.result)

    @property
    def has_accepted_fit(self) -> bool:
        """Whether a search has converged at an accepted point."""
        return self.phase in (PROBE, DONE) and bool(self.result.any())

    def move_to_result(self, arrays: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        """Return the arrays of the model at the result, for those at the position."""
        offsets = torch.split(self.result - self.position, [array.numel() for array in arrays.values()])
        pairs = zip(arrays.items(), offsets, strict=True)
        return {name: array + offset.view_as(array).to(array) for (name, array), offset in pairs}

    def add_gradients(self, gradients: Tensor, senders: str, f: int, shape: Shape) -> None:
        """Choose the next target, from the sites' gradients (n, d) at the position."""
        if self.phase == DONE or not torch.equal(self.position, self.target):
            return
        if self.phase != START and senders != self.senders:
            self._wait_or_restart(len(gradients))
            return
        self.waiting_rounds = 0
        if self.phase == START:
            self.phase = SCALE
            self.senders = senders
            self.first_gradients = gradients
            self.target = _make_probe(self.result, -1)
        elif self.phase == SCALE:
            curvatures = (gradients[:, -1] - self.first_gradients[:, -1]).clamp(min=0) / PROBE_LENGTH
            self.tolerance = LOSS_TOLERANCE * float(curvatures.sort().values[: max(len(gradients) - f, 0)].sum())
            self.weights = torch.ones_like(curvatures)
            self.searches = 0 if len(gradients) > f else MAX_SEARCHES
            self._start_search(shape)
        elif self.phase == SEARCH:
            self._continue_search(gradients, f, shape)
        else:
            self._add_probe(gradients.sum(0), shape)

    def add_plain_gradients(self, gradients: Tensor, senders: str, shape: Shape) -> None:
        """Choose the next probe at the fit of the plain mean. If a site stays away, the probes end unfinished."""
        if senders != self.senders:
            self.waiting_rounds += 1
            if self.waiting_rounds > MAX_WAITING_ROUNDS:
                self.cancel_probes()
            return
        self.waiting_rounds = 0
        if self.phase == START:
            self.first_gradients = gradients
            self._start_probes(gradients, shape)
        else:
            self._add_probe(gradients.sum(0), shape)

    def cancel_probes(self) -> None:
        self.phase = DONE
        self.target = self.result
        self.curvature = _make_empty()

    def _wait_or_restart(self, count: int) -> None:
        if count <= len(self.first_gradients) and self.waiting_rounds < MAX_WAITING_ROUNDS:
            self.waiting_rounds += 1
            return
        self.phase = START
        self.is_pooled = False
        self.target = self.result = torch.zeros_like(self.position)

    def _start_search(self, shape: Shape) -> None:
        self.result = torch.zeros_like(self.position)
        if self.searches == MAX_SEARCHES:
            self._start_probes(self.first_gradients, shape)
            return
        self.phase = SEARCH
        self.searches += 1
        self.refused_rounds = 0
        step, search = take_quasi_newton_step(self.weights @ self.first_gradients, {}, MAX_MOVE_NORM)
        self.search = {**search, "gain": self.tolerance / LOSS_TOLERANCE}  # it stands for the gain of the short steps
        self.target = -step

    def _continue_search(self, gradients: Tensor, f: int, shape: Shape) -> None:
        changes, order = ((self.first_gradients + gradients) @ self.position / 2).sort()
        is_pooled = self.searches == 1
        tolerance = self.tolerance
        if is_pooled:
            tolerance += shape.chance_loss
        is_accepted = float(changes[f:].sum()) <= tolerance
        step, self.search = take_quasi_newton_step(self.weights @ gradients, self.search, MAX_MOVE_NORM)
        has_converged = CONVERGED in self.search
        if is_accepted:
            self.result = self.position
            self.refused_rounds = 0
        else:
            self.refused_rounds += 1
        if is_accepted and has_converged:
            self.is_pooled = is_pooled
            self._start_probes(gradients, shape)
        elif has_converged or self.refused_rounds == MAX_REFUSED_ROUNDS or not step.isfinite().all():
            self.weights = self.weights.clone()
            self.weights[order[:f]] *= REFUSED_WEIGHT_FACTOR
            self._start_search(shape)
        else:
            self.target = self.position - step

    def _start_probes(self, gradients: Tensor, shape: Shape) -> None:
        self.search = {}
        self.gradient = gradients.sum(0)
        self.curvature = gradients.new_empty(0, len(shape.probes))
        self._choose_probe(shape)

    def _add_probe(self, gradient: Tensor, shape: Shape) -> None:
        change = (gradient - self.gradient)[shape.probes] / PROBE_LENGTH
        self.curvature = torch.cat([self.curvature, change[None]])
        self._choose_probe(shape)

    def _choose_probe(self, shape: Shape) -> None:
        if len(self.curvature) < len(shape.probes):
            self.phase = PROBE
            self.target = _make_probe(self.result, shape.probes[len(self.curvature)])
        else:
            self.phase = DONE
            self.target = self.result


def _make_probe(point: Tensor, index: int) -> Tensor:
    probe = point.clone()
    probe[index] += PROBE_LENGTH
    return probe


def read_fit(state: State) -> RobustFit | None:
    """Return the fit in the state of a solver; None during the short steps, or until the plain mean converges."""
    return RobustFit(**state[FIT]) if FIT in state else None


def start_plain_probes(length: int, senders: str) -> State:
    """Return the state in which the converged fit of the plain mean waits for its curvature."""
    origin = torch.zeros(length, dtype=torch.float64, device="cpu")
    return {FIT: vars(RobustFit(origin, origin, origin, senders=senders, is_pooled=True))}


def take_probe_step(gradients: Tensor, senders: str, state: State, shape: Shape, is_last: bool) -> tuple[Tensor, State]:
    """Return the step (d,) and the next state after `start_plain_probes`. The last step returns to the fit."""
    fit = RobustFit(**state[FIT])
    fit.add_plain_gradients(gradients, senders, shape)
    if is_last and fit.phase != DONE:
        fit.cancel_probes()
    step = fit.position - fit.target
    fit.position = fit.target
    if fit.phase == DONE:
        return step, {FIT: vars(fit), CONVERGED: True, "senders": fit.senders}
    return step, {FIT: vars(fit)}


def take_fit_step(
    gradients: Tensor, senders: str, state: State, f: int, outputs: int, is_last: bool
) -> tuple[Tensor, State]:
    """Return the step (d,) and the next state, for the sites' gradients (n, d) in float64.

    In the last round of a run, the model goes to an accepted point. A resumed run goes on from the target.
    """
    origin = torch.zeros_like(gradients[0])
    fit = read_fit(state) or RobustFit(origin, origin, origin)
    fit.add_gradients(gradients, senders, f, Shape(len(origin), outputs))
    destination = fit.result if is_last else fit.target
    step = fit.position - destination
    fit.position = destination
    next_state = {FIT: vars(fit)}
    if fit.phase == DONE:
        return step, {**next_state, CONVERGED: True}
    return step, next_state
