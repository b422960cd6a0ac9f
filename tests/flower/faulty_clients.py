"""Faulty and malicious answers for the clients of `federation.py`."""

import numpy as np

from tests.flower.federation import make_client, make_grid, make_reply


def reply_with_far_model(message, arrays, metrics):
    return make_reply(message, {name: values + 1000 for name, values in arrays.items()}, metrics)


def reply_with_wrong_keys(message, arrays, metrics):
    return make_reply(message, {"x": np.zeros(1, np.float32)}, metrics)


def raise_connection_error(message, arrays, metrics):
    raise ConnectionError("gone")


def attack_from_round_10(message, arrays, metrics):
    if message.content["config"]["server-round"] >= 10:
        arrays = {name: values + 100 for name, values in arrays.items()}
    return make_reply(message, arrays, metrics)


def make_grid_attacked_from_round_10():
    return make_grid(5, {2: make_client(attack_from_round_10)})
