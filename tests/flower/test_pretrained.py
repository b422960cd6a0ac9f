"""Models as people bring them: tied weights, no examples, a server's own update, secure aggregation."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.common import FitRes, ndarrays_to_parameters
from flwr.common.typing import Code, Status
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.serverapp.strategy import FedAvg

from byzflow.errors import FederationError, NotEnoughSenders, SpecError
from byzflow_flower import LocalGrid, Robust, legacy

START = {
    "embedding": np.linspace(-1, 1, 6, dtype=np.float32),
    "bias": np.zeros(2, np.float32),
    "head": np.linspace(-1, 1, 6, dtype=np.float32),
    "twin": np.linspace(-1, 1, 6, dtype=np.float32),
    "frozen": np.zeros(2, np.float32),
}
Update = Callable[[dict[str, np.ndarray], int], dict[str, np.ndarray]]


def record(arrays: dict[str, np.ndarray]) -> ArrayRecord:
    return ArrayRecord({name: Array(each) for name, each in arrays.items()})


def grid(update: Update, n: int = 5, without_examples: tuple[int, ...] = ()) -> LocalGrid:
    app = ClientApp()

    @app.train()
    def train(message: Message, context: Context) -> Message:
        sent = {name: each.numpy() for name, each in message.content.array_records["arrays"].items()}
        new = record(update(sent, int(context.node_config["partition-id"])))
        place = int(context.node_config["partition-id"])
        told = MetricRecord({"trained": 0} if place in without_examples else {"num-examples": 5})
        return Message(RecordDict({"arrays": new, "metrics": told}), reply_to=message)

    return LocalGrid(dict.fromkeys(range(n), app))


def started(strategy: Robust, update: Update, rounds: int = 2, **options: Any) -> dict[str, np.ndarray]:
    result = strategy.start(grid=grid(update, **options), initial_arrays=record(START), num_rounds=rounds)
    return {name: each.numpy() for name, each in result.arrays.items()}


def robust(aggregator: str | None = None, **options: Any) -> Robust:
    return Robust(FedAvg(fraction_evaluate=0.0), aggregator, **{"f": 1, **options})


def plus_one(sent: dict[str, np.ndarray], place: int) -> dict[str, np.ndarray]:
    """One of the tied names comes back, as from `named_parameters()`."""
    return {"embedding": sent["embedding"] + 1, "bias": sent["bias"] + 1}


@pytest.mark.parametrize("trained", ["*", ("embedding", "bias")])
def test_all_names_of_a_tied_array_get_its_new_values(trained: Any) -> None:
    found = started(robust("median", trained=trained), plus_one)
    for name in ("embedding", "head", "twin"):
        assert found[name] == pytest.approx(START["embedding"] + 2)
    assert found["bias"].tolist() == [2, 2]
    assert found["frozen"].tolist() == [0, 0]  # equal to the new bias, but zeros prove nothing


def test_a_guessed_tie_is_warned_of_and_an_argument_decides(caplog: pytest.LogCaptureFixture) -> None:
    started(robust("median"), plus_one)
    assert caplog.text.count("pass tied={'head': 'embedding', 'twin': 'embedding'}") == 1
    caplog.clear()
    for tied in ({}, {"head": "embedding"}):
        model = started(robust("median", tied=tied), plus_one)
        assert model["head"] == pytest.approx(START["head"] + 2 * bool(tied))
        assert model["twin"] == pytest.approx(START["twin"])
    assert "tied=" not in caplog.text
    with pytest.raises(SpecError, match=r"'haed'.*did you mean head"):
        started(robust("median", tied={"haed": "embedding"}), plus_one)
    with pytest.raises(SpecError, match="one shape and dtype"):
        started(robust("median", tied={"bias": "embedding"}), plus_one)


@pytest.mark.parametrize(
    ("frozen", "trained", "is_tie"),
    [
        ("classifier.original_module.weight", "classifier.modules_to_save.default.weight", False),
        ("transformer.wte.weight", "lm_head.modules_to_save.default.weight", False),
        ("teacher.fc.weight", "student.fc.weight", False),
        ("q_net_target.0.weight", "q_net.0.weight", False),
        ("ref_model.fc.weight", "model.fc.weight", False),
        ("ema_model.fc.weight", "online_model.fc.weight", False),
        ("lm_head.weight", "transformer.wte.weight", True),
        ("target_embedding.weight", "source_embedding.weight", True),
    ],
)
def test_the_guess_knows_the_names_of_copies(frozen: str, trained: str, is_tie: bool, caplog: Any) -> None:
    start = record(dict.fromkeys((frozen, trained), START["head"]))
    result = robust("median").start(grid(lambda sent, place: {trained: sent[trained] + 1}), start, num_rounds=1)
    assert result.arrays[frozen].numpy() == pytest.approx(START["head"] + is_tie)
    assert caplog.text.count(f"pass tied={ {frozen: trained} }") == 1


@pytest.mark.parametrize("server_names", [tuple(START), ("embedding", "bias")])
@pytest.mark.parametrize("parts", ["same", "different"])
def test_fltrust_with_clients_that_return_a_part(parts: str, server_names: tuple[str, ...]) -> None:
    def update(sent: dict[str, np.ndarray], place: int) -> dict[str, np.ndarray]:
        names = ("embedding", "bias") if parts == "same" else ("embedding",) if place % 2 else ("bias",)
        return {name: sent[name] + (-50 if place == 4 else 2) for name in names}

    def train(arrays: ArrayRecord) -> ArrayRecord:
        return record({name: arrays[name].numpy() + 1 for name in server_names})

    model = started(robust("fltrust", server_update=train, tied={}), update)
    assert model["embedding"] == pytest.approx(START["embedding"] + 2)
    assert model["bias"] == pytest.approx([2, 2])
    assert model["frozen"].tolist() == [0, 0]


def test_nan_in_an_array_that_one_client_sends_alone_loses_no_round() -> None:
    def update(sent: dict[str, np.ndarray], place: int) -> dict[str, np.ndarray]:
        return plus_one(sent, place) | ({"frozen": sent["frozen"] * np.nan} if place == 4 else {})

    strategy = robust("median")
    assert started(strategy, update)["bias"].tolist() == [2, 2]
    assert [rejection.reason for rejection in strategy.audit[0].rejected] == ["array 'frozen' holds 2 NaN or Inf"]


def test_a_malicious_client_does_not_untie_an_array() -> None:
    def update(sent: dict[str, np.ndarray], place: int) -> dict[str, np.ndarray]:
        return {"head": sent["head"], **plus_one(sent, place)} if place == 4 else plus_one(sent, place)

    assert started(robust("median"), update)["head"] == pytest.approx(START["embedding"] + 2)


def test_a_part_of_the_model_does_not_end_a_run_with_an_update_of_the_server() -> None:
    def update(sent: dict[str, np.ndarray], place: int) -> dict[str, np.ndarray]:
        return {"bias": sent["bias"]} if place == 4 else {name: each + 2 for name, each in sent.items()}

    strategy = robust("fltrust", server_update=lambda arrays: record({n: a.numpy() + 1 for n, a in arrays.items()}))
    assert started(strategy, update, rounds=1)["embedding"] == pytest.approx(START["embedding"] + 1)
    assert "another part of the model" in strategy.audit[0].rejected[0].reason


def test_a_client_without_the_number_of_its_examples_is_no_suspect() -> None:
    strategy = robust("median", exclude_after=1)
    started(strategy, plus_one, without_examples=(2,))
    last = strategy.audit[-1]
    assert (last.rejected[0].reason, last.excluded) == ("metric 'num-examples' is missing", ())
    assert not last.suspicion.get(2)
    with pytest.raises(FederationError, match="'num-examples' is missing"):
        started(robust("median"), plus_one, without_examples=tuple(range(5)))  # the app is wrong


def test_clients_that_change_nothing_are_reported(caplog: pytest.LogCaptureFixture) -> None:
    started(robust("median"), lambda sent, place: dict(sent), rounds=3)
    told = [each for each in caplog.messages if "no participant changed the model" in each]
    assert len(told) == 1
    assert "differ so much" not in caplog.text


def test_arrays_that_are_not_trained_are_named() -> None:
    with pytest.raises(FederationError, match="not in trained=: 'bias', 'frozen', 'head'"):
        started(robust("median", trained=("embedding",)), lambda sent, place: dict(START))


def test_an_aggregator_that_needs_an_update_of_the_server() -> None:
    with pytest.raises(SpecError, match="pass server_update="):
        robust("fltrust")
    with pytest.raises(SpecError, match="remove server_update"):
        robust("median", server_update=lambda arrays: arrays)

    def train(arrays: ArrayRecord) -> ArrayRecord:
        return record({name: each.numpy() + 1 for name, each in arrays.items()})

    def update(sent: dict[str, np.ndarray], place: int) -> dict[str, np.ndarray]:
        return {name: each + (-50 if place == 4 else 2) for name, each in sent.items()}

    found = started(robust("fltrust", server_update=train), update, rounds=1)
    assert found["frozen"] == pytest.approx([1, 1])  # the clients' direction, and the server's length
    with pytest.raises(FederationError, match="server_update must return the model that it got"):
        started(robust("fltrust", server_update=lambda arrays: record({"x": np.ones(2, np.float32)})), update)


def test_too_few_sampled_clients_are_an_error_before_the_server_evaluates() -> None:
    strategy = Robust(FedAvg(fraction_train=0.5, fraction_evaluate=0.0), "krum", f=1)

    def evaluate(number: int, arrays: ArrayRecord) -> MetricRecord:
        raise AssertionError("it has evaluated")

    with pytest.raises(NotEnoughSenders, match="a round has 3 clients, krum"):
        strategy.start(grid=grid(plus_one, 6), initial_arrays=record(START), num_rounds=1, evaluate_fn=evaluate)


def test_a_model_of_integers_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    start = record({"w": np.ones(3, np.float32), "half": np.ones(9, np.int16)})  # bfloat16, seen as int16
    robust("median").start(grid=grid(lambda sent, place: sent), initial_arrays=start, num_rounds=1)
    assert "75% of the numbers sent are integers" in caplog.text


def test_secure_aggregation_is_refused() -> None:
    strategy = legacy.Robust(LegacyFedAvg(), "median", f=1)
    same = ndarrays_to_parameters([np.ones(3)])
    results: Any = [(None, FitRes(Status(Code.OK, ""), same, 3, {})) for _ in range(4)]
    with pytest.raises(FederationError, match="secure aggregation"):
        strategy.aggregate_fit(1, results, [])
