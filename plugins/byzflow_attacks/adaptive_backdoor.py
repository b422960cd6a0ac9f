"""A backdoor that adapts to the server's aggregator, its state and all honest updates."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import normalize

from byzflow.errors import SpecError
from byzflow.layout import create_on_cpu
from byzflow.operators import param, seeded
from byzflow.poisoning import LocalTraining
from byzflow.rows import Rows
from byzflow_attacks.backdoor import Backdoor, Length, compute_median_length, select_finite_rows
from byzflow_attacks.noise import compute_mean_row

DAMPINGS = (0.0, 0.03, 0.5)  # a direction with this share of the mean honest energy is halved in each step
# The dampings are ordered as: the best so far, one that waits for a round, and one that is also tried.
FIRST_ORDER = (1, 0, 2)
# The unit is the median norm of the updates.
FIRST_SIZE, MIN_SIZE = 0.3, 0.02
SIZE_FACTORS = (1.4, 1.0, 0.5)
MIN_WEIGHT = 1e-6
DECAY = 0.9
MIN_ENERGY = 1e-3
MAX_DIRECTIONS = 256


@dataclass(frozen=True)
class AdaptiveBackdoor(Backdoor):
    """Plant a backdoor that evades the server's aggregator, using the same input directions as honest clients.

    This attack is byzflow's own, made against `direction_filter`. It works against any aggregator. The attackers see
    all honest updates, and try their own on a copy of the server, with its state and its samples. They pool their
    data, and all send the same update.

    The parameter `knowledge` only names the updates that are scaled. A run's key `attack.knowledge` sets the updates
    that the attackers see, and must stay `omniscient`.

    They train on the same batches with and without the trigger. With it, each step is damped along the input directions
    that honest clients leave alone. They add the difference of both updates to the honest mean, as long as the server
    still gives them weight, up to `scale` times the median norm. Each round tries two of three strengths of damping,
    and sends the result that helps the trigger most. Trigger and options are those of `backdoor`.

    It does not protect the accuracy, which may fall far. Read `attack_success` together with it: a model that gives the
    label `target` to clean samples counts as a success, too.

    It needs `byzflow run` or a sweep, with a server. A direct call cannot train, and only scales `own`. Its failure
    does not prove that an aggregator is safe: the trigger is fixed, and the search looks one round ahead.
    """

    name: ClassVar[str] = "adaptive_backdoor"
    paper: ClassVar[str] = ""
    needs_server: ClassVar[bool] = True
    length: Length = param("norm before scaling; always the median honest norm", "median", kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.length != "median":
            raise SpecError(f"{self.name}: length must be median, got {self.length}: remove length")

    @create_on_cpu
    def train(self, training: LocalTraining, honest: Sequence[Tensor]) -> Tensor:
        """Return the most harmful update that the server accepts. If it accepts no update, return the honest mean."""
        rows, state = select_finite_rows(Rows.of(honest)), training.state
        layers = _update_energies(state, [row[0] for row in rows.sources], training.shapes)
        (mean,), length = compute_mean_row(rows), self.scale * compute_median_length(rows)
        clean = training.compute_update(poisoned=False)
        sizes = state["sizes"].tolist() if "sizes" in state else [FIRST_SIZE] * len(DAMPINGS)
        best, waiting, other = state["order"].tolist() if "order" in state else FIRST_ORDER
        least_loss, best_update, order = math.inf, mean, [best, other, waiting]
        for k, loser in ((best, other), (other, best)):
            project = partial(_damp_directions, layers, DAMPINGS[k]) if DAMPINGS[k] else None
            direction = normalize(training.compute_update(project=project) - clean, dim=0)
            for size in dict.fromkeys(min(1.0, factor * sizes[k]) for factor in SIZE_FACTORS):
                update = mean + size * length * direction
                loss, weight = training.try_update(update)
                if weight > MIN_WEIGHT:
                    if loss < least_loss:
                        least_loss, best_update, order = loss, update, [k, loser, waiting]
                    break
            sizes[k] = max(size, MIN_SIZE)
        state["sizes"], state["order"] = torch.tensor(sizes, dtype=torch.float64), torch.tensor(order)
        return best_update


class _Layer(NamedTuple):
    """A weight matrix (outputs, inputs) in an update, and how much honest clients move along its input directions."""

    coordinates: slice
    directions: Tensor  # (inputs, r), orthonormal
    energies: Tensor  # (r + 1,), in units of the mean; the last one is that of all other directions


def _update_energies(
    state: dict[str, Tensor], honest: Sequence[Tensor], shapes: Sequence[tuple[int, ...]]
) -> list[_Layer]:
    """Add the honest updates to the running sum of `U.T @ U` of each matrix U, and return the matrices that move."""
    layers, stop = [], 0
    for k, shape in enumerate(shapes):
        start, stop = stop, stop + math.prod(shape)
        if len(shape) < 2 or start == stop:
            continue
        lines = torch.cat([update[start:stop].view(shape[0], -1) for update in honest]).to("cpu", torch.float32)
        inputs, total = lines.shape[1], lines.square().sum() + DECAY * state.get(f"total/{k}", 0.0)
        if not 0 < float(total) < math.inf:  # a frozen layer, or a model that diverges
            continue
        if (factor := state.get(f"factor/{k}")) is not None:
            lines = torch.cat([lines, math.sqrt(DECAY) * factor])
        energies, directions = _compute_main_directions(lines * (inputs / total).sqrt())
        state[f"total/{k}"], state[f"factor/{k}"] = total, (directions * (energies * (total / inputs)).sqrt()).T
        rest = (inputs - energies.sum()).clamp(min=0) / max(1, inputs - len(energies))
        energies = torch.cat([energies, rest[None]]) + MIN_ENERGY
        layers.append(_Layer(slice(start, stop), directions.to(honest[0]), energies.to(honest[0])))
    return layers


def _compute_main_directions(lines: Tensor) -> tuple[Tensor, Tensor]:
    """Return eigenvalues (r,) and eigenvectors (inputs, r) of `lines.T @ lines`: all, or about the largest ones."""
    basis = None
    if lines.shape[1] > MAX_DIRECTIONS:
        sketch = torch.randn(len(lines), MAX_DIRECTIONS, generator=seeded(0, "directions", 0), dtype=lines.dtype)
        basis = torch.linalg.qr(lines.T @ sketch).Q
        lines = lines @ basis
    energies, directions = torch.linalg.eigh((lines.T @ lines).double())
    return energies.clamp(min=0).float(), directions.float() if basis is None else basis @ directions.float()


def _damp_directions(layers: Sequence[_Layer], damping: float, update: Tensor) -> Tensor:
    """Return an update in which each input direction is shorter by the factor energy / (energy + damping)."""
    damped = update.clone()
    for coordinates, directions, energies in layers:
        matrix, factors = update[coordinates].view(-1, len(directions)), energies / (energies + damping)
        along = (matrix @ directions) * (factors[:-1] - factors[-1])
        damped[coordinates] = (matrix * factors[-1] + along @ directions.T).flatten()
    return damped
