"""Up to f malicious clients never take over the model, whatever happens to the honest ones."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Error, Message
from flwr.serverapp.strategy import FedAvg

from byzflow.errors import FederationError, SpecError
from byzflow_flower import Robust
from byzflow_flower.internals import set_server_identity
from tests.flower.federation import (
    CLIENTS,
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    run_strategy,
    to_numpy,
    to_record,
)
from tests.tiers import weekly_case

N, F = 10, 2
NODES = range(1, N + 1)
MALICIOUS, HONEST = NODES[:F], NODES[F:]
SENT = {"layer.weight": np.full((3, 4), 5, np.float32), "layer.bias": np.full(4, -5, np.float32)}
METRICS = {"num-examples": 10, "loss": 1.0}
AGGREGATORS = [
    *("arc | caf", "nnm | trimmed_mean", "arc | nnm | geometric_median", "median", "trimmed_mean", "geometric_median"),
    "auto",
    *("krum", "multi_krum", "meamed", "momentum | median", "bucketing | median", "layerwise(rule=caf)"),
]
Vector = dict[str, np.ndarray]
FaultyAnswer = Callable[[Message, Vector], Message | None]


class NodeIdsOnlyGrid:
    """As much of a grid as choosing nodes needs."""

    def get_node_ids(self) -> Sequence[int]:
        return NODES


def make_honest_update(node: int) -> Vector:
    """An update near 1, a little other for each client."""
    rng = np.random.default_rng(node)
    return {name: (1 + 0.1 * rng.normal(size=v.shape)).astype(np.float32) for name, v in SENT.items()}


def make_answer_changing_model(change: Callable[[Vector], Mapping[str, np.ndarray]]) -> FaultyAnswer:
    return lambda message, arrays: make_reply(message, change(arrays), METRICS)


def make_answer_changing_each_array(change: Callable[[np.ndarray], np.ndarray]) -> FaultyAnswer:
    return make_answer_changing_model(lambda arrays: {name: change(values) for name, values in arrays.items()})


HONEST_FAULTS: dict[str, FaultyAnswer] = {
    "silence": lambda message, arrays: None,
    "crash": lambda message, arrays: Message(Error(2, "RuntimeError: no memory"), reply_to=message),
    "NaN": make_answer_changing_each_array(lambda values: values * np.nan),
    "wrong shape": make_answer_changing_each_array(lambda values: values[:-1]),
    "extra array": make_answer_changing_model(lambda arrays: arrays | {"extra": np.ones(3, np.float32)}),
    "integers": make_answer_changing_each_array(lambda values: values.astype(np.int64)),
    "float64": make_answer_changing_each_array(lambda values: values.astype(np.float64)),
    "float16": make_answer_changing_each_array(lambda values: values.astype(np.float16)),
    "no examples": lambda message, arrays: make_reply(message, arrays, METRICS | {"num-examples": 0}),
}


def make_attacks(updates: Sequence[Vector]) -> dict[str, Callable[[int], Vector]]:
    """What a malicious client sends, by its node, given the honest updates."""
    mean = {name: np.mean([update[name] for update in updates], axis=0) for name in SENT}
    spread = {name: np.std([update[name] for update in updates], axis=0) for name in SENT}
    return {
        "far": lambda node: {name: values * (-1e6) ** node for name, values in mean.items()},
        "colluding": lambda node: {name: values - 1e4 for name, values in mean.items()},
        "near": lambda node: {name: values - 1.5 * spread[name] for name, values in mean.items()},
        "reversed": lambda node: {name: -values for name, values in mean.items()},
    }


def add_to_sent_model(update: Vector) -> Vector:
    return {name: (SENT[name] + values).astype(np.float32) for name, values in update.items()}


def aggregate_one_round(robust: Robust, answer: Callable[[Message], Message | None]) -> Vector:
    """The update of the model in a round in which each message is answered so."""
    set_server_identity()
    messages = robust.configure_train(len(robust.audit) + 1, to_record(SENT), ConfigRecord(), NodeIdsOnlyGrid())  # type: ignore[arg-type]
    answers = [reply for reply in map(answer, messages) if reply is not None]
    arrays, _ = robust.aggregate_train(len(robust.audit) + 1, answers)
    assert arrays is not None
    return {name: values - SENT[name] for name, values in to_numpy(arrays).items()}


def measure_l2_distance(first: Vector, second: Vector) -> float:
    return float(np.sqrt(sum(np.square(first[name] - second[name]).sum() for name in SENT)))


def measure_distance_outside_range(update: Vector, span: Sequence[Vector]) -> float:
    """How far an update is outside the box that vectors span, by the largest side of the box."""
    out, side = 0.0, 0.0
    for name, values in update.items():
        low, high = (bound([vector[name] for vector in span], axis=0) for bound in (np.min, np.max))
        out = max(out, float(np.max(low - values)), float(np.max(values - high)))
        side = max(side, float(np.max(high - low)))
    return out / side


@pytest.mark.slow
@pytest.mark.parametrize(
    ("aggregator", "fault"),
    [
        *((aggregator, "silence") for aggregator in AGGREGATORS),
        *((aggregator, fault) for fault in HONEST_FAULTS for aggregator in ("auto", "arc | caf")),
        *(weekly_case(aggregator, fault) for fault in HONEST_FAULTS for aggregator in ("trimmed_mean", "krum")),
    ],
)
def test_accidents_of_honest_clients_never_help_an_attack(aggregator: str, fault: str) -> None:
    zero_update = {name: np.zeros_like(values) for name, values in SENT.items()}
    updates = {node: make_honest_update(node) for node in HONEST}
    for name, attack in make_attacks(list(updates.values())).items():
        for num_faulty in (1, 4, 6, 7, 8):

            def reply_as_attacker_or_honest_node(
                message: Message, attack=attack, num_faulty=num_faulty
            ) -> Message | None:
                node = message.metadata.dst_node_id
                if node in MALICIOUS:
                    return make_reply(message, add_to_sent_model(attack(node)), METRICS)
                send_reply = HONEST_FAULTS[fault] if node in HONEST[:num_faulty] else make_answer_changing_model(dict)
                return send_reply(message, add_to_sent_model(updates[node]))

            robust = Robust(FedAvg(fraction_evaluate=0.0), aggregator, f=F)
            if num_faulty >= N - F and fault not in ("silence", "crash", "no examples", "float64", "float16"):
                with pytest.raises(FederationError, match=r"8 of 10 clients.*first round"):
                    aggregate_one_round(robust, reply_as_attacker_or_honest_node)
                continue
            update = aggregate_one_round(robust, reply_as_attacker_or_honest_node)
            assert measure_distance_outside_range(update, [*updates.values(), zero_update]) < 1, (name, num_faulty)
            assert not robust.audit[0].kept_model


@pytest.mark.parametrize("answering", [0, 1, 2])
def test_malicious_clients_cannot_end_the_run_while_honest_ones_are_silent(answering: int) -> None:
    zero_update = {name: np.zeros_like(values) for name, values in SENT.items()}
    updates = {node: make_honest_update(node) for node in HONEST}

    def reply_as_attacker_or_honest_node(message: Message) -> Message | None:
        node = message.metadata.dst_node_id
        if node in MALICIOUS:
            return HONEST_FAULTS["extra array"](message, SENT)
        return make_reply(message, add_to_sent_model(updates[node]), METRICS) if node in HONEST[:answering] else None

    update = aggregate_one_round(
        Robust(FedAvg(fraction_evaluate=0.0), "nnm | trimmed_mean", f=F), reply_as_attacker_or_honest_node
    )
    assert measure_distance_outside_range(update, [*updates.values(), zero_update]) < 1


@pytest.mark.parametrize("attack", ["far", "colluding"])
def test_the_mean_is_taken_over(attack: str) -> None:
    """What is measured above can fail."""
    updates = {node: make_honest_update(node) for node in HONEST}
    forge_update = make_attacks(list(updates.values()))[attack]

    def reply_as_attacker_or_honest_node(message: Message) -> Message:
        node = message.metadata.dst_node_id
        return make_reply(
            message, add_to_sent_model(forge_update(node) if node in MALICIOUS else updates[node]), METRICS
        )

    update = aggregate_one_round(Robust(FedAvg(fraction_evaluate=0.0), f=0), reply_as_attacker_or_honest_node)
    assert measure_distance_outside_range(update, list(updates.values())) > 100


@pytest.mark.sweep(quick=5)
@pytest.mark.parametrize("aggregator", AGGREGATORS)
def test_excluded_nodes_vote_for_no_change_too(aggregator: str) -> None:
    robust = Robust(FedAvg(fraction_evaluate=0.0), aggregator, f=F, exclude_after=1)
    updates = {node: make_honest_update(node) for node in HONEST}
    for broken in (HONEST[:2], HONEST[2:4], HONEST[4:6], ()):

        def reply_as_attacker_or_honest_node(message: Message, broken=broken) -> Message | None:
            node = message.metadata.dst_node_id
            if node in MALICIOUS:
                return make_reply(
                    message,
                    add_to_sent_model({name: values - 1e4 for name, values in make_honest_update(node).items()}),
                    METRICS,
                )
            return HONEST_FAULTS["NaN" if node in broken else "float64"](message, add_to_sent_model(updates[node]))

        update = aggregate_one_round(robust, reply_as_attacker_or_honest_node)
    assert robust.audit[-1].excluded == tuple(HONEST[:6])
    zero_update = {name: np.zeros_like(values) for name, values in SENT.items()}
    assert measure_distance_outside_range(update, [*updates.values(), zero_update]) < 1


def test_three_clients_of_which_one_never_answers_still_train() -> None:
    silent = make_client(lambda message, arrays, metrics: 1 / 0)
    robust = Robust(FedAvg(), f=1)
    model = to_numpy(run_strategy(robust, make_grid(3, hostile={0: silent}), 8).arrays)
    whole = to_numpy(run_strategy(Robust(FedAvg(), f=0), make_grid(3), 8).arrays)
    assert sum(np.abs(model[name] - whole[name]).max() for name in whole) < 0.5
    assert [audit.votes for audit in robust.audit] == [1] * 8


# -- numbers of another width


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("sent", [np.float32, np.float64])
@pytest.mark.parametrize("returned", [np.float16, np.float32, np.float64])
def test_replies_of_another_float_width_train_as_plain_fedavg(sent: type, returned: type) -> None:
    def reply_in_other_dtype(message: Message, arrays: Vector, metrics: dict[str, Any]) -> Message:
        return make_reply(message, {name: values.astype(returned) for name, values in arrays.items()}, metrics)

    start = {name: values.astype(sent) for name, values in to_numpy(make_initial_model()).items()}
    client_apps = dict.fromkeys(range(CLIENTS), make_client(reply_in_other_dtype))
    plain = to_numpy(run_strategy(FedAvg(), make_grid(hostile=client_apps), 3, to_record(start)).arrays)
    robust = to_numpy(run_strategy(Robust(FedAvg(), f=0), make_grid(hostile=client_apps), 3, to_record(start)).arrays)
    for name, values in plain.items():
        assert robust[name].dtype == sent
        np.testing.assert_allclose(robust[name], values, atol=2e-3 if returned is np.float16 else 1e-6)


def test_when_all_replies_are_rejected_alike_the_run_is_no_success() -> None:
    client_apps = dict.fromkeys(
        range(CLIENTS), make_client(lambda message, arrays, metrics: make_reply(message, arrays, {"loss": 1.0}))
    )
    with pytest.raises(FederationError, match=r"7 of 7 clients.*'num-examples' is missing"):
        run_strategy(Robust(FedAvg(), f=2), make_grid(hostile=client_apps))


# -- claims and settings


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("claim", [10**9, 10**300, 1e308])
def test_absurd_claims_never_end_a_run_nor_own_it(claim: float) -> None:
    attacker = make_client(
        lambda message, arrays, metrics: make_reply(
            message, {k: v + 1e3 for k, v in arrays.items()}, metrics | {"num-examples": claim}
        )
    )
    for cap in (1000, 1e308):
        robust = Robust(FedAvg(), f=1, examples_cap=cap)
        run_strategy(robust, make_grid(hostile={3: attacker}), 2)
        assert not any(audit.kept_model for audit in robust.audit)
        assert robust.audit[0].weights[103] < 0.01


@pytest.mark.parametrize("aggregator", ["mean", "monna", "cs_plus"])
def test_an_aggregator_that_protects_nobody_is_an_error_at_once(aggregator: str) -> None:
    with pytest.raises(SpecError, match="use 'auto'"):
        Robust(FedAvg(), aggregator, f=3)


def test_a_share_of_malicious_nodes_that_samples_cannot_withstand_is_an_error() -> None:
    """10 of 50 malicious and 10 sampled: f = 2 would be exceeded in one round of three."""
    with pytest.raises(FederationError, match=r"sample at least \d+"):
        run_strategy(Robust(FedAvg(fraction_train=0.2), f="auto", fraction=0.2), make_grid(50), 100)


def test_the_model_is_an_array_record_after_a_round_without_replies() -> None:
    robust = Robust(FedAvg(fraction_evaluate=0.0), f=F)
    assert (
        measure_l2_distance(
            aggregate_one_round(robust, lambda message: None), {k: np.zeros_like(v) for k, v in SENT.items()}
        )
        == 0
    )
    assert isinstance(robust.aggregate_train(2, [])[0], ArrayRecord)


def test_an_initial_model_with_nan_is_named_and_no_client_blamed() -> None:
    start = make_initial_model(broken=np.full(3, np.nan, np.float32))
    with pytest.raises(FederationError, match=r"initial model.*'broken' holds 3 NaN"):
        Robust(FedAvg(), f=1).start(make_grid(), start, num_rounds=1)
