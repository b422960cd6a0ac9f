"""The clipping of own arrays equals its reference on drawn rounds, and keeps its bound."""

from types import SimpleNamespace

import numpy as np
import pytest

from byzflow.passes import ArrayPasses
from byzflow.rows import Rows
from byzflow_aggregators.auto.steps.notation import resize_table
from byzflow_aggregators.auto.steps.own_arrays import OwnClipping, clip_own_arrays
from tests.reference.own_arrays import FamilyReference

MEMBERS = 14
SENDERS = 10
SAMPLE = 7
F = 2


@pytest.mark.parametrize("seed", range(8))
def test_each_round_equals_the_reference(seed):
    """From round 2 on, senders also change drawn arrays, with or without weight decay. The first two are greedy."""
    random = np.random.default_rng(seed)
    reference = FamilyReference(F)
    claims = np.zeros((SENDERS, MEMBERS))
    state = SimpleNamespace(family_members=None)
    honest_norm = 0
    for number in range(10):
        senders = random.permutation(SENDERS)[:SAMPLE]
        is_changed = np.eye(MEMBERS)[:, senders] > 0
        if number:
            is_changed |= random.random((MEMBERS, SAMPLE)) < np.where(senders < F, 0.3, 0.01 * seed)
        lengths = np.where(is_changed, random.lognormal(0, 0.5, is_changed.shape), 0.001 * (seed % 2))
        u = lengths[..., None] * random.normal(size=(MEMBERS, SAMPLE, 6)) * 0.9**number
        arrays = ArrayPasses(Rows.of([{f"heads.{k}": u[k, row] for k in range(MEMBERS)} for row in range(SAMPLE)]))
        state.array_claims = claims[senders]
        usual = OwnClipping.from_norms(arrays.norms, F, None)
        scales, limits, _ = clip_own_arrays(arrays, arrays.norms, usual, F, None, state, None, None)
        claims[senders] = resize_table(state.array_claims, MEMBERS)
        clipped = (scales[..., None] * u).clip(-limits[..., None], limits[..., None])
        np.testing.assert_allclose(clipped, reference.clip(senders.tolist(), u), atol=1e-12)
        honest_norm = max(honest_norm, np.linalg.norm(u[:, senders >= F], axis=(0, 2)).max())
        assert np.linalg.norm(clipped, axis=2).max() <= 1.5 * honest_norm
