"""Strategies inside Flower's wrappers for differential privacy, and inputs for them."""

from types import SimpleNamespace
from unittest import mock

import flwr.serverapp
import numpy as np
import pytest
from flwr.clientapp import ClientApp
from flwr.serverapp import strategy as newer
from flwr.serverapp.strategy import FedAvg

from byzflow_flower import LocalGrid
from byzflow_flower.robust.wrapped import privacy
from tests.flower.federation import make_reply, run_strategy, to_numpy, to_record

PRIVATE_AGGREGATOR = "clipping(c=1.0) | mean"
DP_CLIENTS = 20
FIXED_CLIPPING_SIDES = ("ServerSideFixed", "ClientSideFixed")


def wrap_with_dp_clipping(side, inner, n=DP_CLIENTS, noise=4.0, api=newer, **options):
    kind = getattr(api, f"DifferentialPrivacy{side}Clipping")
    return (
        kind(inner, noise, 1.0, n, **options)
        if side in FIXED_CLIPPING_SIDES
        else kind(inner, noise, n, clipped_count_stddev=9.0)
    )


def make_dp_strategy_with_accountant(side="ServerSideFixed", n=DP_CLIENTS, max_epsilon=None, inner=None):
    pytest.importorskip("dp_accounting", reason="it has no build for Python 3.15")
    app = flwr.serverapp
    relation, sampling = app.NeighboringRelation.ADD_OR_REMOVE_ONE, app.SamplingMethod.NO_AMPLIFICATION
    accountant = app.RdpAccountant(
        app.PrivacyConfig(1e-5, n, relation, sampling, max_epsilon), orders=(2, 4, 8, 16, 32)
    )
    return wrap_with_dp_clipping(side, inner or FedAvg(fraction_evaluate=0.0), n, accountant=accountant)


def run_round_with_fixed_noise(strategy, answers, model):
    """The model after a round in which node i sends answers[i], or fails for None. The noise is always the same."""
    app = ClientApp()

    @app.train()
    def handle_train(message, context):
        return make_reply(message, answers[context.node_id], {"num-examples": 1 + 99 * context.node_id, "norm_bit": 1})

    np.random.seed(0)
    with mock.patch.object(privacy, "os", SimpleNamespace(urandom=np.random.default_rng(0).bytes)):
        return to_numpy(
            run_strategy(strategy, LocalGrid(dict.fromkeys(range(len(answers)), app)), 1, to_record(model)).arrays
        )


ZERO_MODEL = {"w": np.zeros(1, np.float32)}
WORST_CASE_REPLIES = [{"w": np.float32([0.9 if node < 14 else -0.9])} for node in range(DP_CLIENTS)]
