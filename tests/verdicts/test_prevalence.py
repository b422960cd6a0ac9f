"""With two classes, another prevalence makes a site unusual, and wrong labels still make it suspect."""

import numpy as np
import pytest
from scipy.special import expit

import byzflow

PREVALENCES = [0.3, 0.4, 0.2, 0.5, 0.35, 0.0, 0.0]


def train_clinics(seed, flipped=()):
    random = np.random.default_rng(seed)
    labels = random.random((len(PREVALENCES), 300)) < np.array(PREVALENCES)[:, None]
    samples = random.normal(size=(*labels.shape, 21)) + 0.4 * labels[..., None]
    samples[..., -1] = 1
    labels[list(flipped)] ^= True
    server = byzflow.RobustServer("auto", 2)
    model = np.zeros(21)
    for _ in range(25):
        errors = np.where(labels, 0.8, 0.2) * (labels - expit(samples @ model))
        model += server.aggregate(dict(enumerate(np.einsum("ksi,ks->ki", samples, errors) / 300)), start=0).value
    return byzflow.make_verdict(server)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(3))
def test_sites_without_cases_are_unusual_with_both_causes(seed):
    verdict = train_clinics(seed)
    assert not verdict.suspects
    assert "protection" not in verdict.training
    assessments = {entry.participant: entry.assessment for entry in verdict.entries}
    assert "prevalence of the classes, or wrong labels" in assessments["node 6"]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(3))
def test_flipped_labels_still_make_a_suspect(seed):
    assert "node 3" in train_clinics(seed, flipped=[3]).suspects


@pytest.mark.sweep(quick=1, ci=3)
@pytest.mark.parametrize("noise", [0.3, 1, 2])
@pytest.mark.parametrize("onset", [0, 1, 8])
def test_a_line_that_only_two_reversed_senders_form_clears_neither(noise, onset):
    server = byzflow.RobustServer("auto", 2)
    for number, rows in enumerate(1 + noise * np.random.default_rng(0).normal(size=(20, 10, 400))):
        if number >= onset:
            rows[:2] *= -1
        server.aggregate(dict(enumerate(rows)), start=0)
    assert sorted(byzflow.make_verdict(server).suspects) == ["node 0", "node 1"]
