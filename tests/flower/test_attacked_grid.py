"""`AttackedGrid`: omniscient attackers break FedAvg but not `Robust`, and change only their own replies."""

import numpy as np
import pytest
from flwr.app import Message
from flwr.serverapp.strategy import FedAvg, FedMedian

import byzflow
from byzflow.errors import SpecError
from byzflow_flower import AttackedGrid, Robust, first_partitions, reveal_partition, wants_backdoor
from tests.flower.federation import (
    CLIENTS,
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

ROUNDS = 6


class ReplyRecordingFedAvg(FedAvg):
    """Keeps the replies of each round, by node."""

    def __init__(self, **options):
        super().__init__(**options)
        self.replies_by_round = []

    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        self.replies_by_round.append({reply.metadata.src_node_id: reply for reply in replies if reply.has_content()})
        return super().aggregate_train(server_round, replies)


def read_arrays(reply: Message) -> dict[str, np.ndarray]:
    return to_numpy(reply.content["arrays"])


@pytest.mark.medium
@pytest.mark.parametrize("attack", ["sign_flip(scale=8)", "ipm(tau=8)"])
def test_an_attack_takes_over_fedavg_but_not_robust(attack: str) -> None:
    attack_free = measure_target_distance(run_strategy(FedAvg(), make_grid(), ROUNDS).arrays)
    plain = measure_target_distance(run_strategy(FedAvg(), AttackedGrid(make_grid(), attack, f=2), ROUNDS).arrays)
    robust = Robust(FedAvg(), "nnm | trimmed_mean", f=2)
    robust_distance = measure_target_distance(
        run_strategy(robust, AttackedGrid(make_grid(), attack, f=2), ROUNDS).arrays
    )
    assert attack_free < 0.3
    assert plain > measure_target_distance(make_initial_model())  # worse than no training at all
    assert robust_distance < attack_free + 0.2
    assert not any(audit.rejected for audit in robust.audit)  # well-formed lies: the rule, not the reader, bears them


@pytest.mark.medium
def test_flowers_own_strategies_can_be_attacked() -> None:
    attacked = run_strategy(FedMedian(), AttackedGrid(make_grid(), "sign_flip(scale=8)", f=3), ROUNDS)
    assert measure_target_distance(attacked.arrays) > 1.5 * measure_target_distance(
        run_strategy(FedMedian(), make_grid(), ROUNDS).arrays
    )


def test_attackers_send_what_byzflow_attack_makes_of_the_honest_updates() -> None:
    strategy = ReplyRecordingFedAvg()
    start = {name: values + 0.25 for name, values in to_numpy(make_initial_model()).items()}
    run_strategy(strategy, AttackedGrid(make_grid(), "alie", f=2), 1, to_record(start))
    replies = strategy.replies_by_round[0]
    honest = [{k: v - start[k] for k, v in read_arrays(replies[node]).items()} for node in range(102, 107)]
    for node, forged_update in zip((100, 101), byzflow.attack("alie", honest, f=2), strict=True):
        for name, values in read_arrays(replies[node]).items():
            np.testing.assert_allclose(values, start[name] + forged_update[name], rtol=0, atol=1e-6)
    assert replies[100].content["metrics"]["num-examples"] == 10
    losses = {node: reply.content["metrics"]["loss"] for node, reply in replies.items()}
    assert len(set(losses.values())) == CLIENTS  # each keeps its own


def test_only_the_attackers_asked_in_a_round_attack_in_it() -> None:
    strategy = ReplyRecordingFedAvg(fraction_train=0.5, fraction_evaluate=0.0)
    attacked = AttackedGrid(make_grid(8), "nan", nodes=[101, 103, 105])
    run_strategy(strategy, attacked, 1)
    attackers = {
        node for node, reply in strategy.replies_by_round[0].items() if np.isnan(read_arrays(reply)["layer.bias"]).all()
    }
    assert attackers == strategy.replies_by_round[0].keys() & {101, 103, 105}
    assert len(strategy.replies_by_round[0]) == 4
    assert attackers


def test_evaluation_is_not_attacked() -> None:
    robust = Robust(FedAvg(), "median", f=2)
    assert (
        run_strategy(robust, AttackedGrid(make_grid(), "nan", f=2), 2).evaluate_metrics_clientapp[2]["accuracy"] == 0.53
    )
    assert not robust.evaluate_audit[0].rejected


def test_attackers_are_the_holders_of_the_first_partitions() -> None:
    app = make_client(mods=[reveal_partition])
    local = make_grid(hostile=dict.fromkeys(range(CLIENTS), app))
    for node, context in local.contexts.items():  # partitions in another order than node ids
        context.node_config["partition-id"] = 106 - node
    robust = Robust(FedAvg(), "median", f=2)
    run_strategy(robust, AttackedGrid(local, "nan", nodes=first_partitions(2)), 1)
    assert [rejection.node_id for rejection in robust.audit[0].rejected] == [105, 106]


def test_partitions_that_are_not_revealed_are_an_error() -> None:
    with pytest.raises(ValueError, match=r"node 10\d .*partition.*mods="):
        run_strategy(FedAvg(), AttackedGrid(make_grid(), "nan", nodes=first_partitions(2)), 1)


def test_an_attacker_attacks_although_its_client_fails() -> None:
    def raise_value_error(message, arrays, metrics):
        raise ValueError

    strategy = ReplyRecordingFedAvg()
    run_strategy(strategy, AttackedGrid(make_grid(hostile={0: make_client(raise_value_error)}), "sign_flip", f=1), 1)
    honest = np.mean(
        [read_arrays(strategy.replies_by_round[0][node])["layer.bias"] for node in range(101, 107)], axis=0
    )
    np.testing.assert_allclose(read_arrays(strategy.replies_by_round[0][100])["layer.bias"], -honest, atol=1e-6)


def test_an_attack_ignores_malformed_honest_replies() -> None:
    nan = make_client(
        lambda message, arrays, metrics: make_reply(message, {name: v * np.nan for name, v in arrays.items()}, metrics)
    )
    strategy = ReplyRecordingFedAvg()
    run_strategy(strategy, AttackedGrid(make_grid(hostile={5: nan}), "sign_flip", f=1), 1)
    assert np.isfinite(read_arrays(strategy.replies_by_round[0][100])["layer.bias"]).all()


def test_there_is_no_attack_without_an_honest_reply_to_build_it_on() -> None:
    nan = make_client(
        lambda message, arrays, metrics: make_reply(message, {name: v * np.nan for name, v in arrays.items()}, metrics)
    )
    strategy = ReplyRecordingFedAvg()
    run_strategy(strategy, AttackedGrid(make_grid(hostile=dict.fromkeys(range(1, CLIENTS), nan)), "sign_flip", f=1), 1)
    assert (
        read_arrays(strategy.replies_by_round[0][100])["layer.bias"] == to_numpy(train_single_client())["layer.bias"]
    ).all()


def train_single_client():
    strategy = ReplyRecordingFedAvg(min_train_nodes=1, min_available_nodes=1, min_evaluate_nodes=1)
    return run_strategy(strategy, make_grid(1), 1).arrays


@pytest.mark.medium
def test_noise_differs_between_rounds_and_repeats_between_runs() -> None:
    def collect_attack_noise() -> list[np.ndarray]:
        strategy, attacked = ReplyRecordingFedAvg(), AttackedGrid(make_grid(), "gaussian", f=1)
        for _ in range(2):  # from the same model, so that only the noise can differ
            run_strategy(strategy, attacked, 1)
        return [read_arrays(replies[100])["layer.bias"] for replies in strategy.replies_by_round]

    first, second = collect_attack_noise(), collect_attack_noise()
    np.testing.assert_array_equal(first, second)
    assert np.abs(first[0] - first[1]).max() > 0.01


# -- attacks that know the defence, and those that use what their own clients computed


@pytest.mark.medium
def test_an_adaptive_attack_is_fitted_to_the_strategy_that_is_attacked() -> None:
    attacker_weights = []
    for against in ("mean", None):  # None: the strategy itself
        robust = Robust(FedAvg(), "krum", f=2)
        attacked = AttackedGrid(make_grid(), "opt_ipm", f=2, against=against or robust)
        run_strategy(robust, attacked, ROUNDS)
        attacker_weights.append(sum(sum(audit.weights[node] for node in (100, 101)) for audit in robust.audit))
    assert attacker_weights[0] == 0  # far beyond what krum picks
    assert attacker_weights[1] >= 3  # as far as krum picks it


@pytest.mark.medium
def test_an_adaptive_attack_knows_what_the_strategy_remembers() -> None:
    robust = Robust(FedAvg(), "momentum | trimmed_mean", f=2)
    states = []

    class StateRecordingGrid(AttackedGrid):
        def _prepare_attackers(self, messages):
            states.append(dict(robust.state))
            super()._prepare_attackers(messages)

    run_strategy(robust, StateRecordingGrid(make_grid(), "opt_alie", f=2, against=robust), 3)
    assert "momentum" in states[-1]
    assert not any(audit.kept_model for audit in robust.audit)


@pytest.mark.medium
@pytest.mark.parametrize("broken", [1, 3])
def test_an_adaptive_attack_follows_the_defence_when_honest_replies_are_malformed(broken: int) -> None:
    nan = make_client(
        lambda message, arrays, metrics: make_reply(message, {name: v * np.nan for name, v in arrays.items()}, metrics)
    )
    robust = Robust(FedAvg(), "nnm | median", f=3)
    hostile = dict.fromkeys(range(CLIENTS - broken, CLIENTS), nan)
    run_strategy(robust, AttackedGrid(make_grid(hostile=hostile), "opt_alie", f=2, against=robust), 2)
    assert {audit.votes for audit in robust.audit} == {broken}


def test_model_replacement_is_made_from_the_attackers_own_updates() -> None:
    poisoned = make_client(
        lambda message, arrays, metrics: make_reply(
            message, {name: values + 7 for name, values in arrays.items()}, metrics
        )
    )
    strategy = ReplyRecordingFedAvg(fraction_evaluate=0.0)
    result = run_strategy(strategy, AttackedGrid(make_grid(hostile={0: poisoned}), "model_replacement", f=1), 1)
    honest = np.mean(
        [read_arrays(strategy.replies_by_round[0][node])["layer.bias"] for node in range(101, 107)], axis=0
    )
    own = make_target_model(0)["layer.bias"] / 2 + 7
    np.testing.assert_allclose(to_numpy(result.arrays)["layer.bias"], own + honest * 6 / 7, atol=1e-5)


@pytest.mark.parametrize("attack", ["opt_alie", "dyn_opt", "hidden_vulnerability"])
def test_an_adaptive_attack_without_a_defence_is_an_error_at_once(attack: str) -> None:
    with pytest.raises(SpecError, match="pass against="):
        AttackedGrid(make_grid(), attack, f=1)


def test_other_attacks_make_no_use_of_the_defence() -> None:
    beside, alone = (
        to_numpy(run_strategy(FedAvg(), AttackedGrid(make_grid(), "sign_flip", f=1, **defence), 1).arrays)
        for defence in ({"against": "median"}, {})
    )
    for name, values in alone.items():
        np.testing.assert_allclose(beside[name], values, atol=1e-6)  # FedAvg adds replies in any order


@pytest.mark.parametrize(
    ("attack", "options", "error", "expected_text"),
    [
        ("median", {"f": 1}, SpecError, "is not an attack"),
        ("sing_flip", {"f": 1}, SpecError, "did you mean sign_flip"),
        ("alie", {}, ValueError, "either f"),
        ("alie", {"f": 1, "nodes": [3]}, ValueError, "either f"),
        ("alie", {"f": "2"}, SpecError, r"attackers.*>= 0, got '2'"),
    ],
)
def test_invalid_options_are_refused(attack, options, error, expected_text) -> None:
    with pytest.raises(error, match=expected_text):
        AttackedGrid(make_grid(), attack, **options)


def test_f_must_leave_an_honest_node() -> None:
    """Else the run looks as if the attack had done no harm."""
    with pytest.raises(SpecError, match=f"f={CLIENTS} attackers.*node of {CLIENTS}:"):
        run_strategy(FedAvg(), AttackedGrid(make_grid(), "nan", f=CLIENTS))


def test_the_honest_rows_are_in_the_order_of_the_nodes() -> None:
    strategy = ReplyRecordingFedAvg()  # which samples nodes in an order of its own
    run_strategy(strategy, AttackedGrid(make_grid(), "mimic", f=1), 3)
    for replies in strategy.replies_by_round:
        np.testing.assert_allclose(
            read_arrays(replies[100])["layer.bias"], read_arrays(replies[101])["layer.bias"], atol=1e-6
        )


@pytest.mark.medium
def test_zero_attackers_change_no_reply() -> None:
    result, attack_free = (
        run_strategy(FedAvg(), AttackedGrid(make_grid(), "nan", f=0), 2),
        run_strategy(FedAvg(), make_grid(), 2),
    )
    for name, values in to_numpy(attack_free.arrays).items():
        np.testing.assert_allclose(to_numpy(result.arrays)[name], values, rtol=0, atol=1e-6)


def test_a_backdoor_has_the_median_length_until_its_attacker_leaves() -> None:
    backdoor_requests = []

    def reply_with_backdoor(message, received, sender):
        backdoor_requests.append(wants_backdoor(message))
        return make_reply(message, {name: values + 7 for name, values in received.items()}, sender)

    strategy = ReplyRecordingFedAvg(fraction_evaluate=0.0)
    run_strategy(
        strategy,
        AttackedGrid(make_grid(hostile={0: make_client(reply_with_backdoor)}), "backdoor(length=median, until=1)", f=1),
        2,
    )
    assert backdoor_requests == [True, False]
    start = to_numpy(make_initial_model())
    lengths = [
        np.sqrt(
            sum(np.square(read_arrays(answer)[name] - start[name]).sum() for name in ("layer.weight", "layer.bias"))
        )
        for _, answer in sorted(strategy.replies_by_round[0].items())
    ]
    assert lengths[0] == pytest.approx(sorted(lengths[1:])[2], rel=1e-4)
    with pytest.raises(SpecError, match="cannot split the app's trigger"):
        AttackedGrid(make_grid(), "backdoor(pieces=2)", f=1)
