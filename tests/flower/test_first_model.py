"""Without `initial_parameters`, no array of a faulty client becomes part of the first model."""

import numpy as np
import pytest
from flwr.common import ndarrays_to_parameters

from byzflow_flower.robust.waits import first_model


def choose_model(models):
    return first_model._find_typical([first_model._summarize_arrays(ndarrays_to_parameters(own)) for own in models])


def draw_model(seed):
    random = np.random.default_rng(seed)
    arrays = [random.uniform(-0.1, 0.1, shape) for shape in ((8, 8), (8,), (2,), (1,))]
    return [*arrays, np.ones(4), np.linspace(-1, 1, 40), np.zeros(0)]


FAULTS = {
    "large bias": (1, lambda bias: bias + np.eye(8)[0] * 1e6),
    "dead units": (1, lambda bias: bias - 10),
    "zeros": (1, np.zeros_like),
    "large number": (3, lambda number: number + 1e3),
    "NaN": (2, lambda pair: pair * np.nan),
    "negative variance": (4, np.negative),
    "other pretrained layer": (5, np.flip),
}


@pytest.mark.parametrize(("place", "damage"), FAULTS.values(), ids=FAULTS)
def test_a_drawn_client_with_one_faulty_array_is_passed_over(place, damage):
    for seed in range(0, 30, 3):
        models = [draw_model(seed + client) for client in range(3)]
        models[0][place] = damage(models[0][place])
        assert choose_model(models) != 0


@pytest.mark.parametrize(
    ("scale", "size", "is_typical"),
    [(8.9, 30, True), (9.1, 30, False), (1.1, 30, True), (0.9, 30, False), (29, 29, True), (31, 29, False)],
)
def test_the_drawn_model_stays_if_it_has_about_the_usual_scale(scale, size, is_typical):
    values = np.linspace(-1, 1, size)
    assert (choose_model([[scale * values], [3 * values], [-3 * values]]) == 0) == is_typical
