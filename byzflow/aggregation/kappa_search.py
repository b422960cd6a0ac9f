"""A search by hill climbing for rows on which an aggregator does badly: a lower bound on its kappa."""

from dataclasses import dataclass
from itertools import combinations
from math import comb

import torch
from torch import Tensor

from byzflow.errors import SpecError
from byzflow.layout import create_on_cpu
from byzflow.operators import Operator
from byzflow.registry.spec import parse

MAX_HONEST_SETS = 20_000


@dataclass(frozen=True, eq=False)
class KappaSearchResult:
    """The largest kappa found, and the updates that attain it."""

    kappa: float
    rows: Tensor
    """(n, d) float64."""
    honest: tuple[int, ...]
    """Indices of the n - f rows that count as honest."""
    evaluations: int


@create_on_cpu
def kappa_search(
    spec: str | Operator, n: int, f: int, seed: int = 0, *, d: int = 2, evaluations: int = 2000, restarts: int = 8
) -> KappaSearchResult:
    """Search for worst-case inputs, giving an empirical lower bound on an aggregator's kappa.

    kappa is the squared distance from the aggregate to the honest mean, divided by the variance of the honest updates.
    The returned updates attain the reported value, but a larger one may exist. Raises SpecError if there are too many
    honest subsets to enumerate.

    Parameters
    ----------
    spec : the aggregator: a name, a chain or an operator.
    n, f : the number of updates, and how many are malicious.
    seed : the random seed.
    d : the number of coordinates per update.
    evaluations : the total budget of aggregator calls.
    restarts : the number of random restarts that share this budget.

    Returns
    -------
    result : a `KappaSearchResult` with `kappa`, the `rows`, and the indices of the `honest` ones.

    >>> import byzflow
    >>> found = byzflow.kappa_search("median", n=5, f=1, evaluations=200)
    >>> 0 < found.kappa <= byzflow.theory("median", n=5, f=1).kappa_upper
    True
    """
    operator = parse(spec, f=f)
    operator.check(n)
    if comb(n, f) > MAX_HONEST_SETS:
        raise SpecError(f"kappa_search tries every set of n - f rows: at most {MAX_HONEST_SETS:,}, got {comb(n, f):,}")
    honest = torch.tensor(list(combinations(range(n), n - f)))
    generator = torch.Generator().manual_seed(seed)
    best = KappaSearchResult(-1.0, torch.zeros(n, d), (), 0)
    for restart in range(restarts):
        rows = _draw_start_rows(n, f, d, restart, generator)
        value, set_index = _find_worst_ratio(operator, rows, honest)
        step = 1.0
        for _ in range(evaluations // restarts):
            moved = torch.rand(n, 1, generator=generator) < 2 / n
            trial = rows + step * moved * torch.randn(n, d, generator=generator, dtype=torch.float64)
            if torch.rand(1, generator=generator) < 0.2:  # aggregators are often worst at ties, so let two rows meet
                i, j = torch.randint(n, (2,), generator=generator)
                trial[i] = trial[j]
            trial_value, trial_index = _find_worst_ratio(operator, trial, honest)
            if trial_value > value:
                rows, value, set_index, step = trial, trial_value, trial_index, step * 1.3
            else:
                step = max(step * 0.97, 1e-4)
        if value > best.kappa:
            best = KappaSearchResult(value, rows, tuple(honest[set_index].tolist()), evaluations)
    return best


def _draw_start_rows(n: int, f: int, d: int, restart: int, generator: torch.Generator) -> Tensor:
    rows = torch.randn(n, d, generator=generator, dtype=torch.float64)
    if restart % 3 == 1:  # two clusters at some distance, the smaller one of f rows
        rows *= 0.1
        rows[:f] += 2.0 ** (restart - 1)
    if restart % 3 == 2:  # honest rows far from the origin, the others on its other side, a little nearer
        rows += 100
        rows[:f] *= -0.9
    return rows


def _find_worst_ratio(operator: Operator, rows: Tensor, honest_sets: Tensor) -> tuple[float, int]:
    """Return the largest ratio over the honest sets (count, n - f), and the index of that set."""
    value = operator(rows)
    sets = rows[honest_sets]
    means = sets.mean(1)
    variances = (sets - means[:, None]).square().sum(2).mean(1)
    errors = (value - means).square().sum(1)
    # where the honest rows are equal, any error is infinitely bad, but a rounding error is none
    scale = float(rows.square().sum(1).max()) * 1e-12
    ratios = torch.where(errors <= scale, 0.0, errors / variances.clamp(min=scale))
    index = int(ratios.argmax())
    return float(ratios[index]), index
