"""Models as people bring them: tied weights, no examples, a server's own update, secure aggregation."""

import re
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, MetricRecord
from flwr.common import FitRes, ndarrays_to_parameters
from flwr.common.typing import Code, Status
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.errors import FederationError, NotEnoughSenders, SpecError
from byzflow.parameters import faults
from byzflow_flower import Robust, legacy
from tests.flower.federation import Update, make_grid_from_update, to_record

START = {
    "embedding": np.linspace(-1, 1, 6, dtype=np.float32),
    "bias": np.zeros(2, np.float32),
    "head": np.linspace(-1, 1, 6, dtype=np.float32),
    "twin": np.linspace(-1, 1, 6, dtype=np.float32),
    "frozen": np.zeros(2, np.float32),
}

TIED = {"head": "embedding", "twin": "embedding"}


def train_model(strategy: Robust, update: Update, rounds: int = 2, **options: Any) -> dict[str, np.ndarray]:
    result = strategy.start(
        grid=make_grid_from_update(update, **options), initial_arrays=to_record(START), num_rounds=rounds
    )
    return {name: array.numpy() for name, array in result.arrays.items()}


def make_robust_fedavg(aggregator: str | None = None, **options: Any) -> Robust:
    return Robust(FedAvg(fraction_evaluate=0.0), aggregator, **{"f": 1, "tied": TIED, **options})


def increment_embedding_and_bias(sent: dict[str, np.ndarray], place: int) -> dict[str, np.ndarray]:
    """One of the tied names comes back, as from `named_parameters()`."""
    return {"embedding": sent["embedding"] + 1, "bias": sent["bias"] + 1}


@pytest.mark.parametrize("trained", ["*", ("embedding", "bias")])
def test_all_names_of_a_tied_array_get_its_new_values(trained: Any) -> None:
    model = train_model(make_robust_fedavg("median", trained=trained), increment_embedding_and_bias)
    for name in ("embedding", "head", "twin"):
        assert model[name] == pytest.approx(START["embedding"] + 2)
    assert model["bias"].tolist() == [2, 2]
    assert model["frozen"].tolist() == [0, 0]  # equal to the new bias, but zeros prove nothing


@pytest.mark.medium
def test_a_possible_tie_is_refused_until_an_argument_decides(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(SpecError, match=f"tied={TIED}"):
        train_model(make_robust_fedavg("median", tied=None), increment_embedding_and_bias)
    with pytest.raises(SpecError, match=f"tied={TIED}"):  # before any client trains
        train_model(make_robust_fedavg("median", tied=None, trained=("embedding", "bias")), lambda *_: 1 / 0)
    for tied in ({}, {"head": "embedding"}):
        model = train_model(make_robust_fedavg("median", tied=tied), increment_embedding_and_bias)
        assert model["head"] == pytest.approx(START["head"] + 2 * bool(tied))
        assert model["twin"] == pytest.approx(START["twin"])
    assert "tied=" not in caplog.text
    with pytest.raises(SpecError, match=r"'haed'.*did you mean head"):
        train_model(make_robust_fedavg("median", tied={"haed": "embedding"}), increment_embedding_and_bias)
    with pytest.raises(SpecError, match="one shape and dtype"):
        train_model(make_robust_fedavg("median", tied={"bias": "embedding"}), increment_embedding_and_bias)


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize(
    ("frozen", "trained", "may_be_tied"),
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
def test_an_array_with_the_name_of_a_copy_stays(frozen: str, trained: str, may_be_tied: bool) -> None:
    start = to_record(dict.fromkeys((frozen, trained), START["head"]))
    grid = make_grid_from_update(lambda sent, place: {trained: sent[trained] + 1})
    with pytest.raises(SpecError, match=f"tied={ {frozen: trained} }") if may_be_tied else nullcontext():
        result = make_robust_fedavg("median", tied=None).start(grid, start, num_rounds=1)
        assert result.arrays[frozen].numpy() == pytest.approx(START["head"])


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("server_names", [tuple(START), ("embedding", "bias")])
@pytest.mark.parametrize("parts", ["same", "different"])
def test_fltrust_with_clients_that_return_a_part(parts: str, server_names: tuple[str, ...]) -> None:
    def send_part_with_one_attacker(sent: dict[str, np.ndarray], place: int) -> dict[str, np.ndarray]:
        names = ("embedding", "bias") if parts == "same" else ("embedding",) if place % 2 else ("bias",)
        return {name: sent[name] + (-50 if place == 4 else 2) for name in names}

    def compute_server_update(arrays: ArrayRecord) -> ArrayRecord:
        return to_record({name: arrays[name].numpy() + 1 for name in server_names})

    model = train_model(
        make_robust_fedavg("fltrust", server_update=compute_server_update, tied={}), send_part_with_one_attacker
    )
    assert model["embedding"] == pytest.approx(START["embedding"] + 2)
    assert model["bias"] == pytest.approx([2, 2])
    assert model["frozen"].tolist() == [0, 0]


def test_nan_in_an_array_that_one_client_sends_alone_loses_no_round() -> None:
    def send_nan_from_last_client(sent: dict[str, np.ndarray], place: int) -> dict[str, np.ndarray]:
        return increment_embedding_and_bias(sent, place) | ({"frozen": sent["frozen"] * np.nan} if place == 4 else {})

    strategy = make_robust_fedavg("median")
    assert train_model(strategy, send_nan_from_last_client)["bias"].tolist() == [2, 2]
    assert [rejection.reason for rejection in strategy.audit[0].rejected] == ["array 'frozen' holds 2 NaN or Inf"]


def test_a_malicious_client_does_not_untie_an_array() -> None:
    def send_head_from_last_client(sent: dict[str, np.ndarray], place: int) -> dict[str, np.ndarray]:
        return (
            {"head": sent["head"], **increment_embedding_and_bias(sent, place)}
            if place == 4
            else increment_embedding_and_bias(sent, place)
        )

    assert train_model(make_robust_fedavg("median"), send_head_from_last_client)["head"] == pytest.approx(
        START["embedding"] + 2
    )


def test_a_part_of_the_model_does_not_end_a_run_with_an_update_of_the_server() -> None:
    def send_only_bias_from_last_client(sent: dict[str, np.ndarray], place: int) -> dict[str, np.ndarray]:
        return {"bias": sent["bias"]} if place == 4 else {name: array + 2 for name, array in sent.items()}

    strategy = make_robust_fedavg(
        "fltrust", server_update=lambda arrays: to_record({n: a.numpy() + 1 for n, a in arrays.items()})
    )
    assert train_model(strategy, send_only_bias_from_last_client, rounds=1)["embedding"] == pytest.approx(
        START["embedding"] + 1
    )
    assert "another part of the model" in strategy.audit[0].rejected[0].reason


@dataclass(frozen=True)
class SumUpdates(byzflow.Mixing):
    """A mean that keeps the sum of each client's updates, as the manual's `DropSybils` does."""

    name: ClassVar[str] = "sum_updates"
    sums = byzflow.sender_state(vector=True)
    f: int = faults()

    def weights(self, gram: Any, state: Any) -> Any:
        state.sums = state.sums + gram.coordinates(torch.arange(gram.d)).double()
        return gram.mean_of(list(range(gram.n)))


@pytest.mark.parametrize("names", [("embedding",), ("embedding", "bias", "frozen")], ids=["fewer", "more"])
def test_a_part_of_the_model_does_not_end_a_run_with_a_vector_for_each_client(names: tuple[str, ...]) -> None:
    def send_other_arrays_from_last_client(sent: dict[str, np.ndarray], place: int) -> dict[str, np.ndarray]:
        return {name: sent[name] + 1 for name in (names if place == 4 else ("embedding", "bias"))}

    strategy = make_robust_fedavg(SumUpdates(f=1), tied={})
    assert train_model(strategy, send_other_arrays_from_last_client, rounds=3)["bias"] == pytest.approx(3)
    assert "another part of the model" in strategy.audit[-1].rejected[0].reason


@pytest.mark.parametrize("partial", [(3, 4), (2, 3, 4), range(5)], ids=["two", "most", "all"])
def test_more_than_f_parts_that_a_vector_for_each_client_cannot_hold_are_refused(partial: Any) -> None:
    def leave_out_bias_after_first_round(sent: dict[str, np.ndarray], place: int) -> dict[str, np.ndarray]:
        is_partial = place in partial and len(strategy.audit) > 0
        return {name: sent[name] + 1 for name in (("embedding",) if is_partial else ("embedding", "bias"))}

    strategy = make_robust_fedavg(SumUpdates(f=1), tied={})
    with pytest.raises(FederationError, match=r"sum_updates.*other arrays.*send the same arrays"):
        train_model(strategy, leave_out_bias_after_first_round, rounds=3)


def test_a_client_without_the_number_of_its_examples_is_no_suspect() -> None:
    strategy = make_robust_fedavg("median", exclude_after=1)
    train_model(strategy, increment_embedding_and_bias, without_examples=(2,))
    last = strategy.audit[-1]
    assert (last.rejected[0].reason, last.excluded) == ("metric 'num-examples' is missing", ())
    assert not last.suspicion.get(2)
    with pytest.raises(FederationError, match="'num-examples' is missing"):
        train_model(
            make_robust_fedavg("median"), increment_embedding_and_bias, without_examples=tuple(range(5))
        )  # the app is wrong


def test_clients_that_change_nothing_are_reported(caplog: pytest.LogCaptureFixture) -> None:
    train_model(make_robust_fedavg("median"), lambda sent, place: dict(sent), rounds=3)
    warnings = [line for line in caplog.messages if "no participant changed the model" in line]
    assert len(warnings) == 1
    assert "differ so much" not in caplog.text


def test_arrays_that_are_not_trained_are_named() -> None:
    with pytest.raises(FederationError, match="not in trained=: 'bias', 'frozen', 'head'"):
        train_model(
            make_robust_fedavg("median", trained=("embedding",)),
            lambda sent, place: {name: array + 1 for name, array in START.items()},
        )


def test_an_aggregator_that_needs_an_update_of_the_server() -> None:
    with pytest.raises(SpecError, match="pass server_update="):
        make_robust_fedavg("fltrust")
    with pytest.raises(SpecError, match="remove server_update"):
        make_robust_fedavg("median", server_update=lambda arrays: arrays)

    def compute_server_update(arrays: ArrayRecord) -> ArrayRecord:
        return to_record({name: array.numpy() + 1 for name, array in arrays.items()})

    def send_model_with_one_attacker(sent: dict[str, np.ndarray], place: int) -> dict[str, np.ndarray]:
        return {name: array + (-50 if place == 4 else 2) for name, array in sent.items()}

    model = train_model(
        make_robust_fedavg("fltrust", server_update=compute_server_update), send_model_with_one_attacker, rounds=1
    )
    assert model["frozen"] == pytest.approx([1, 1])  # the clients' direction, and the server's length
    with pytest.raises(FederationError, match="server_update must return"):
        train_model(
            make_robust_fedavg("fltrust", server_update=lambda arrays: to_record({"x": np.ones(2, np.float32)})),
            send_model_with_one_attacker,
        )


def test_too_few_sampled_clients_are_an_error_before_the_server_evaluates() -> None:
    strategy = Robust(FedAvg(fraction_train=0.5, fraction_evaluate=0.0), "krum", f=1)

    def fail_if_evaluated(number: int, arrays: ArrayRecord) -> MetricRecord:
        raise AssertionError("it has evaluated")

    with pytest.raises(NotEnoughSenders, match="3 clients, krum"):
        strategy.start(
            grid=make_grid_from_update(increment_embedding_and_bias, 6),
            initial_arrays=to_record(START),
            num_rounds=1,
            evaluate_fn=fail_if_evaluated,
        )


def test_a_model_of_integers_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    start = to_record({"w": np.ones(3, np.float32), "half": np.ones(9, np.int16)})  # bfloat16, seen as int16
    make_robust_fedavg("median", tied=None).start(
        grid=make_grid_from_update(lambda sent, place: sent), initial_arrays=start, num_rounds=1
    )
    assert re.search(r"75%.*integers", caplog.text)


def test_secure_aggregation_is_refused() -> None:
    strategy = legacy.Robust(LegacyFedAvg(), "median", f=1)
    same = ndarrays_to_parameters([np.ones(3)])
    results: Any = [(None, FitRes(Status(Code.OK, ""), same, 3, {})) for _ in range(4)]
    with pytest.raises(FederationError, match="secure aggregation"):
        strategy.aggregate_fit(1, results, [])
