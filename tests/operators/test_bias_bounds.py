"""Which steps the bias test counts, who is far from the others, and which reason an exclusion has."""

from types import SimpleNamespace

import numpy as np
import pytest

from byzflow.aggregation.bias_test import BIAS, BiasTest, measure_bias
from byzflow.aggregation.sender_history import COLUMNS, FAULTY_STEPS
from byzflow.engine.passes.sketch import SKETCH


def add_step(test, sketches, f=1, included=None, shares=None):
    n = len(test.excluded_steps)
    is_included = np.array([True] * n if included is None else included, bool)
    test.add_step(SimpleNamespace(notes={SKETCH: sketches}), np.ones(n) if shares is None else shares, is_included, f)
    return test


def make_test(n):
    return BiasTest.from_entries([None] * n, discount_repeats=True)


@pytest.mark.parametrize(
    ("n", "f", "included", "sketches", "is_counted"),
    [
        (3, 1, None, np.eye(3), True),
        (2, 0, None, np.eye(2), False),
        (5, 2, None, np.eye(5), True),
        (4, 2, None, np.eye(4), False),
        (4, 1, [1, 1, 1], np.eye(4), False),
        (3, 1, [0, 0, 0], np.eye(3), False),
        (3, 1, None, None, False),
        (3, 1, None, np.zeros((3, 0)), False),
        (3, 1, [0, 1, 0], 1000 + np.array([[-1.0], [0], [1]]), False),
        (3, 1, None, 1000 + np.array([[-1.1], [0], [1.1]]), True),
    ],
)
def test_a_step_counts_if_all_of_2f_plus_one_senders_are_there_and_differ(n, f, included, sketches, is_counted):
    assert add_step(make_test(n), sketches, f, included)._sums.any() == is_counted


@pytest.mark.parametrize("scale", [1e-20, 1e20])
def test_neither_the_scale_of_a_step_nor_a_clipped_spike_changes_the_sums(scale):
    shares = np.array([1e-3, 1, 1])
    scaled = add_step(make_test(3), scale * np.eye(3) / shares[:, None], shares=shares)
    assert np.allclose(scaled._sums, add_step(make_test(3), np.eye(3))._sums)


def test_a_gross_fault_takes_the_place_of_a_bias_whose_exclusion_otherwise_runs_out():
    test = add_step(make_test(3), np.eye(3))
    test.excluded_steps[0] = 3
    assert add_step(test, None).excluded_steps.tolist() == [2, 0, 0]
    test.history.excluded_steps[1] = 1
    assert add_step(test, None).excluded_steps.tolist() == [0, 0, 0]


def test_the_steps_of_a_bias_are_counted_while_it_has_evidence():
    generator = np.random.default_rng(0)
    test = make_test(4)
    for _ in range(4):
        add_step(test, 9 * np.eye(4, 50) * (np.arange(4) == 0)[:, None] + 0.1 * generator.normal(size=(4, 50)))
    steps, deviation = measure_bias(test, 0)
    assert steps == 3  # the first step has no sum to compare with
    assert np.allclose(deviation, test._sums[0] - test._sums[1:].mean(0))
    add_step(fresh := make_test(3), np.eye(3))
    assert measure_bias(fresh, 0)[0] == 0


@pytest.mark.parametrize(
    ("distance", "persistence", "is_far"),
    [(2.5, 1, False), (2.6, 1.5, True), (6, 3, False), (6.1, 3, True), (3, 2, False)],
)
def test_a_sender_is_far_beyond_a_ratio_that_grows_if_all_drift_apart(distance, persistence, is_far):
    """The other three lie 2 apart in a row. Independent steps would have put two senders at a squared distance of 2."""
    test = add_step(make_test(4), np.eye(4, 1))
    test._sums[:, 0] = [-distance, 0, 2, 4]
    test._walks[:] = 1
    test._pair_squares[:] = 0
    test._persistence[:] = persistence / 0.997
    assert test._find_far_senders(1).tolist() == [is_far, False, False, False]


@pytest.mark.parametrize(
    ("length", "places", "reason"),
    [
        (1, [], None),
        (COLUMNS, [], None),
        (COLUMNS, [FAULTY_STEPS], "its gradient stood out in earlier steps"),
        (COLUMNS + 10, [], None),
        (COLUMNS + 10, [COLUMNS + 1], BIAS),
        (COLUMNS + 10, [COLUMNS + 1, FAULTY_STEPS], "its gradient stood out in earlier steps"),
    ],
)
def test_a_gross_fault_is_named_before_a_bias(length, places, reason):
    entry = np.zeros(length, np.float32)
    entry[places] = 1
    assert BiasTest.describe_exclusion(entry) == reason


@pytest.mark.parametrize(("persistence", "repeats"), [(2, 1), (2.25, 1.5)])
def test_steps_count_as_dependent_above_a_persistence_of_two(persistence, repeats):
    test = make_test(3)
    test._persistence[:] = persistence
    assert test.estimate_repeats() == repeats


@pytest.mark.parametrize(("is_faulty", "excluded"), [(False, [0]), (True, [])])
def test_the_first_of_equal_senders_is_excluded_unless_a_gross_fault_needs_the_place(is_faulty, excluded):
    test = make_test(3)
    test._add_sketches = lambda *arguments: np.array([True, True, False])
    test.history.excluded_steps[0] = is_faulty
    assert np.flatnonzero(add_step(test, np.eye(3)).excluded_steps).tolist() == excluded
