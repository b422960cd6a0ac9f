"""byzflow avoids defects of other libraries: label flips without effect, and clipping of models, not updates."""

import numpy as np
import pytest
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from byzflow_flower import LocalGrid, Robust, mods, wants_label_flip
from tests.flower.federation import (
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    make_target_model,
    measure_target_distance,
    run_strategy,
    to_numpy,
    to_record,
)

LARGE_MODEL = {
    name: (40 * np.ones_like(v)) for name, v in make_target_model().items()
}  # a model whose norm is about 160


def compute_norm(arrays: dict[str, np.ndarray]) -> float:
    return float(np.sqrt(sum(np.square(v.astype(float)).sum() for v in arrays.values())))


def test_label_flipping_attacks_under_plain_fedavg() -> None:
    """What was asked for arrives, and harms, although the strategy knows nothing of attacks."""

    def make_app_with_mods(*client_mods: object) -> ClientApp:
        client_app = ClientApp()

        @client_app.train(mods=list(client_mods))
        def handle_train(message: Message, context: Context) -> Message:
            sign = -1 if wants_label_flip(message) else 1
            arrays = {k: v + sign * make_target_model()[k] for k, v in to_numpy(message.content["arrays"]).items()}
            metrics = MetricRecord({"num-examples": 1})
            return Message(RecordDict({"arrays": to_record(arrays), "metrics": metrics}), reply_to=message)

        return client_app

    def measure_distance_with_attackers(*attackers: int) -> float:
        flips = {k: make_app_with_mods(mods.label_flip) for k in attackers}
        local = LocalGrid({100 + k: flips.get(k, make_app_with_mods()) for k in range(5)})
        return measure_target_distance(run_strategy(FedAvg(fraction_evaluate=0.0), local, 1).arrays)

    assert measure_distance_with_attackers() == pytest.approx(0, abs=1e-5)
    assert measure_distance_with_attackers(0, 1) > 1


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("spec", ["clipping(c=2) | mean", "clipping(c=2) | median", "arc(f=1) | mean", "cge(f=1)"])
def test_rules_of_norms_act_on_updates_and_not_on_the_model(spec: str) -> None:
    """ByzFL and FLPoison clip whole models: a bound of 2 shrinks one of norm 160 to nearly nothing."""
    start = to_numpy(make_initial_model()) | LARGE_MODEL
    result = run_strategy(Robust(FedAvg(), spec), make_grid(), 1, to_record(start))
    update = {name: value - start[name] for name, value in to_numpy(result.arrays).items()}
    assert compute_norm(to_numpy(result.arrays)) > 0.4 * compute_norm(start)
    if spec.startswith("clipping"):
        assert compute_norm(update) <= 2 + 1e-3
    assert compute_norm(update) > 1


def test_the_update_is_really_the_difference() -> None:
    """A client that trains not at all has an update of norm 0, wherever the model is: cge keeps it, krum alone too."""
    start = to_record(to_numpy(make_initial_model()) | LARGE_MODEL)
    idle = make_client(lambda message, arrays, metrics: make_reply(message, message.content["arrays"], metrics))
    hostile = dict.fromkeys(range(1, 7), idle)
    result = run_strategy(Robust(FedAvg(), "cge(f=1)"), make_grid(hostile=hostile), 1, start)
    for name, value in to_numpy(result.arrays).items():
        np.testing.assert_allclose(value, LARGE_MODEL.get(name, value), rtol=1e-6)
