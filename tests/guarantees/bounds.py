"""The documented bounds on a step, and on BatchNorm's statistics."""

import numpy as np

from tests.guarantees.setups import STARS
from tests.guarantees.sites import MEAN, STATISTICS, VARIANCE


def assert_bounded_steps(sites, trace):
    """Compare each step with the largest honest update, of its round or, where the bound remembers, so far."""
    setup = sites.setup
    norms = []
    for number, model in enumerate(trace.models[:-1], 1):
        norms.append(max(np.linalg.norm(sites.compute_changes(model, site, number)["w"]) for site in range(sites.n)))
    limits = 1.5 * np.array(norms)
    if setup.tolerates_any_minority:
        limits = 9 * np.maximum.accumulate(norms)
    elif setup.stretches_without_validation:
        limits = 4.5 * np.array(norms)
    elif setup.entry not in STARS:
        limits = 3 * np.maximum.accumulate(norms)
    steps = np.linalg.norm(np.diff(trace.stack("w"), axis=0), axis=(1, 2))
    assert steps.any()
    assert (steps <= limits).all(), sites.lie


def assert_bounded_statistics(sites, trace):
    """They stay between their start and the honest data's, with a margin of half that way."""
    if MEAN not in trace.models[0]:
        return
    assert trace.stack(VARIANCE).min() > 0, sites.lie
    for name, target in STATISTICS.items():
        progress = (trace.stack(name) - trace.models[0][name]) / (target - trace.models[0][name])
        assert -0.5 < progress.min() <= progress.max() < 1.5, (sites.lie, name)
