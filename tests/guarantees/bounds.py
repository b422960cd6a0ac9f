"""The documented bounds on a step, and on BatchNorm's statistics."""

import numpy as np

from tests.guarantees.setups import STARS
from tests.guarantees.sites import MEAN, STATISTICS, VARIANCE


def assert_bounded_steps(sites, trace):
    """Compare each step with the largest honest update, of its round or, where the bound remembers, so far.

    Return the steps as multiples of the bound without restored shares and trust.
    """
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
    assert (steps <= limits + _compute_allowances(sites, trace, limits)).all(), sites.lie
    return steps / limits


def _compute_allowances(sites, trace, limits):
    """Return what the attackers may add if they are trusted up to a norm, or if the loss favours them."""
    if not sites.trusted_norm and not sites.has_complicit_loss:
        return 0
    senders = np.array([len(weights) for weights in trace.weights])
    f = np.array(trace.tolerances)
    attackers_share = len(sites.attackers) / np.maximum(senders - f, f + 1)
    if sites.trusted_norm:
        stretch = 6 if sites.setup.tolerates_any_minority else 3 if sites.setup.stretches_without_validation else 1
        return stretch * sites.trusted_norm * attackers_share
    return 6 * limits * attackers_share if sites.setup.tolerates_any_minority else 0  # 54 B for 9 B


def assert_bounded_statistics(sites, trace):
    """They stay between their start and the honest data's, with a margin of half that way."""
    if MEAN not in trace.models[0]:
        return
    assert trace.stack(VARIANCE).min() > 0, sites.lie
    for name, target in STATISTICS.items():
        progress = (trace.stack(name) - trace.models[0][name]) / (target - trace.models[0][name])
        assert -0.5 < progress.min() <= progress.max() < 1.5, (sites.lie, name)
