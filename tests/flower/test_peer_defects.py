"""Defects of other libraries that show only in a federation, each as a test that byzflow's strategy has none of it."""

from __future__ import annotations

import numpy as np
import pytest
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from byzflow_flower import LocalGrid, Robust, mods, wants_label_flip
from tests.flower.federation import client, distance, grid, initial, numpy, record, reply, target, train

FAR = {name: (40 * np.ones_like(v)) for name, v in target().items()}  # a model whose norm is about 160


def norm(arrays: dict[str, np.ndarray]) -> float:
    return float(np.sqrt(sum(np.square(v.astype(float)).sum() for v in arrays.values())))


def test_label_flipping_attacks_under_plain_fedavg() -> None:
    """What was asked for arrives, and harms, although the strategy knows nothing of attacks."""

    def app(*given: object) -> ClientApp:
        made = ClientApp()

        @made.train(mods=list(given))
        def fit(message: Message, context: Context) -> Message:
            sign = -1 if wants_label_flip(message) else 1
            arrays = {k: v + sign * target()[k] for k, v in numpy(message.content["arrays"]).items()}
            metrics = MetricRecord({"num-examples": 1})
            return Message(RecordDict({"arrays": record(arrays), "metrics": metrics}), reply_to=message)

        return made

    def final(*attackers: int) -> float:
        flips = {k: app(mods.label_flip) for k in attackers}
        local = LocalGrid({100 + k: flips.get(k, app()) for k in range(5)})
        return distance(train(FedAvg(fraction_evaluate=0.0), local, 1).arrays)

    assert final() == pytest.approx(0, abs=1e-5)
    assert final(0, 1) > 1


@pytest.mark.parametrize("spec", ["clipping(c=2) | mean", "clipping(c=2) | median", "arc(f=1) | mean", "cge(f=1)"])
def test_rules_of_norms_act_on_updates_and_not_on_the_model(spec: str) -> None:
    """ByzFL and FLPoison clip whole models: a bound of 2 shrinks one of norm 160 to nearly nothing."""
    start = numpy(initial()) | FAR
    result = train(Robust(FedAvg(), spec), grid(), 1, record(start))
    moved = {name: value - start[name] for name, value in numpy(result.arrays).items()}
    assert norm(numpy(result.arrays)) > 0.4 * norm(start)
    if spec.startswith("clipping"):
        assert norm(moved) <= 2 + 1e-3
    assert norm(moved) > 1


def test_the_update_is_really_the_difference() -> None:
    """A client that trains not at all has an update of norm 0, wherever the model is: cge keeps it, krum alone too."""
    start = record(numpy(initial()) | FAR)
    idle = client(lambda message, arrays, metrics: reply(message, message.content["arrays"], metrics))
    hostile = dict.fromkeys(range(1, 7), idle)
    result = train(Robust(FedAvg(), "cge(f=1)"), grid(hostile=hostile), 1, start)
    for name, value in numpy(result.arrays).items():
        np.testing.assert_allclose(value, FAR.get(name, value), rtol=1e-6)
