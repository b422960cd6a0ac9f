"""Client mods: each attack sends what it documents, only from Byzantine partitions and only in training."""

from typing import Any

import numpy as np
import pytest
from flwr.app import ConfigRecord, Context, Error, Message, MessageType, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.errors import SpecError
from byzflow_flower import AttackedGrid, Robust, byzantine, mods, wants_backdoor, wants_label_flip
from tests.flower import federation
from tests.flower.federation import make_grid, to_numpy, to_record

SENT = {"w": np.full(3, 2.0, np.float32), "steps": np.array([4, 5])}
TRAINED = {"w": np.array([2.5, 1.0, 2.0], np.float32), "steps": np.array([6, 7])}


def make_app_with_mods(*chain, flips: list[bool] | None = None) -> ClientApp:
    client_app = ClientApp(mods=None)

    @client_app.train(mods=list(chain))
    def handle_train(message: Message, context: Context) -> Message:
        if flips is not None:
            flips.append(wants_label_flip(message))
        content = {"arrays": to_record(TRAINED), "metrics": MetricRecord({"num-examples": 10})}
        return Message(RecordDict(content), reply_to=message)

    @client_app.evaluate(mods=list(chain))
    def handle_evaluate(message: Message, context: Context) -> Message:
        if flips is not None:
            flips.append(wants_label_flip(message))
        return Message(RecordDict({"metrics": MetricRecord({"num-examples": 10})}), reply_to=message)

    return client_app


def collect_replies(*chain, rounds=(1,), kind=MessageType.TRAIN, n=3, flips=None, **options) -> list[Message]:
    """What n clients (node ids 100, 101, ...) answer to a message in each round."""
    local = make_grid(n, hostile=dict.fromkeys(range(n), make_app_with_mods(*chain, flips=flips)), **options)
    content = [RecordDict({"arrays": to_record(SENT), "config": ConfigRecord({"server-round": r})}) for r in rounds]
    return [
        r for records in content for r in local.send_and_receive([Message(records, 100 + i, kind) for i in range(n)])
    ]


def read_arrays(reply: Message) -> dict[str, np.ndarray]:
    return to_numpy(reply.content["arrays"])


def test_sign_flip_sends_the_negative_update() -> None:
    (reply,) = collect_replies(mods.sign_flip, n=1)
    np.testing.assert_allclose(read_arrays(reply)["w"], [1.5, 3.0, 2.0])
    np.testing.assert_array_equal(read_arrays(reply)["steps"], [6, 7])
    assert read_arrays(reply)["w"].dtype == np.float32


def test_the_nan_mod_sends_nan() -> None:
    (reply,) = collect_replies(mods.nan, n=1)
    assert np.isnan(read_arrays(reply)["w"]).all()
    np.testing.assert_array_equal(read_arrays(reply)["steps"], [6, 7])


def test_gaussian_draws_anew_for_each_round_and_partition_and_repeats() -> None:
    first, second = (
        np.array([read_arrays(r)["w"] for r in collect_replies(mods.gaussian, rounds=(1, 2), n=2)]) for _ in range(2)
    )
    np.testing.assert_array_equal(first, second)
    assert len(np.unique(first.round(5), axis=0)) == 4
    assert not np.isclose(first, TRAINED["w"]).all()


def test_any_attack_that_one_client_can_make() -> None:
    (reply,) = collect_replies(mods.send("ipm(tau=3)"), n=1)
    np.testing.assert_allclose(read_arrays(reply)["w"], [0.5, 5.0, 2.0])


def test_an_invalid_attack_is_an_error_at_once() -> None:
    with pytest.raises(SpecError, match="did you mean sign_flip"):
        mods.send("sing_flip")


def test_inflate_weight_claims_many_examples() -> None:
    (reply,) = collect_replies(mods.inflate_weight, n=1)
    assert reply.content["metrics"]["num-examples"] == 10**12
    np.testing.assert_array_equal(read_arrays(reply)["w"], TRAINED["w"])


def test_wrong_keys_renames_an_array() -> None:
    (reply,) = collect_replies(mods.wrong_keys, n=1)
    assert read_arrays(reply).keys() == {"w-of-another-model", "steps"}


def test_label_flip_is_asked_of_the_train_function() -> None:
    flips: list[bool] = []
    collect_replies(byzantine(mods.label_flip, f=1), flips=flips)
    assert flips == [True, False, False]
    flips.clear()
    collect_replies(mods.label_flip, kind=MessageType.EVALUATE, flips=flips)
    assert flips == [False] * 3


def test_label_flip_needs_no_config_record() -> None:
    flips: list[bool] = []
    local = make_grid(1, hostile={0: make_app_with_mods(mods.label_flip, flips=flips)})
    local.send_and_receive([Message(RecordDict({"arrays": to_record(SENT)}), 100, MessageType.TRAIN)])
    assert flips == [True]


def flag_attacked_replies(answers: list[Message]) -> list[bool]:
    """Return for each reply whether it differs from the honest model."""
    return [not np.array_equal(read_arrays(reply)["w"], TRAINED["w"]) for reply in answers]


def test_only_the_first_f_partitions_attack() -> None:
    assert flag_attacked_replies(collect_replies(byzantine(mods.sign_flip, f=2))) == [True, True, False]
    assert flag_attacked_replies(collect_replies(byzantine(mods.sign_flip, f="f"), run_config={"f": 1})) == [
        True,
        False,
        False,
    ]


def test_the_run_config_chooses_the_attack() -> None:
    chosen = mods.chosen("attack")
    assert flag_attacked_replies(collect_replies(chosen, run_config={"attack": "sign-flip"})) == [True] * 3
    assert (
        flag_attacked_replies(collect_replies(chosen, run_config={"attack": "alie"})) == [False] * 3
    )  # for AttackedGrid, not for us
    mine = mods.chosen("attack", {"mine": mods.nan})
    assert flag_attacked_replies(collect_replies(mine, run_config={"attack": "mine"})) == [True] * 3
    assert flag_attacked_replies(collect_replies(mine, run_config={"attack": "nan"})) == [False] * 3


def test_evaluation_is_honest() -> None:
    for mod in mods.MODS.values():
        (reply,) = collect_replies(mod, kind=MessageType.EVALUATE, n=1)
        assert dict(reply.content["metrics"]) == {"num-examples": 10}


def test_an_error_that_an_inner_mod_answers_with_stays_one() -> None:
    def reply_with_error(message: Message, context: Context, call_next: object) -> Message:
        return Message(Error(6, "clipping norm is missing"), reply_to=message)

    for mod in [*mods.MODS.values(), mods.reveal_partition]:
        (reply,) = collect_replies(mod, reply_with_error, n=1)
        assert reply.error.reason == "clipping norm is missing"


def test_partitions_are_revealed() -> None:
    answers = collect_replies(mods.reveal_partition)
    assert [reply.content["byzflow"]["partition-id"] for reply in answers] == [0, 1, 2]


def test_a_missing_partition_id_is_an_error() -> None:
    (reply,) = collect_replies(byzantine(mods.nan, f=1), n=1, node_configs={100: {}})
    assert "no partition-id" in reply.error.reason


# -- every installed attack, from the client where its own update is enough, else from above

SPECS = {
    "mixture": "mixture(first=alie, second=sign_flip)",
    "switching": "switching(first=sign_flip, second=nan)",
    "sampled": "sampled(attack=sign_flip, low=1)",
}
INSTALLED = [SPECS.get(e.operator.name, e.operator.name) for e in byzflow.installed().of_kind("attack")]


@pytest.mark.slow
@pytest.mark.parametrize("spec", INSTALLED)
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_every_installed_attack_can_be_made(spec: str) -> None:
    """And `Robust` goes on beside it."""
    attack = byzflow.parse(spec, f=1)
    if getattr(attack, "starts_from_own", False):
        with pytest.raises(SpecError, match="it needs gossip"):
            AttackedGrid(federation.make_grid(9), spec, f=2)
        return
    if getattr(attack, "needs_server", False):
        for make in (mods.send, lambda spec: AttackedGrid(federation.make_grid(9), spec, f=2)):
            with pytest.raises(SpecError, match="use byzflow run"):
                make(spec)
        return
    if spec == "one_answer":  # these clients have no loss; test_local_attacks.py has some
        with pytest.raises(SpecError, match="no cross-entropy"):
            federation.run_strategy(FedAvg(), AttackedGrid(federation.make_grid(9), spec, f=2), 1)
        return
    if mods.sends_alone(attack):
        (reply,) = collect_replies(mods.send(spec), n=1)
        assert not reply.has_error()
        (reply,) = collect_replies(mods.chosen("attack"), n=1, run_config={"attack": spec})
        assert not reply.has_error()
    else:
        with pytest.raises(SpecError, match="use AttackedGrid"):
            mods.send(spec)
    robust = Robust(FedAvg(fraction_evaluate=0.0), "nnm | trimmed_mean", f=2)
    attacked = AttackedGrid(federation.make_grid(9), spec, f=2, against=robust)
    assert federation.measure_target_distance(federation.run_strategy(robust, attacked, 4).arrays) < 1
    assert not any(audit.kept_model for audit in robust.audit)


def test_how_many_installed_attacks_need_one_client_alone() -> None:
    alone = {spec for spec in INSTALLED if mods.sends_alone(byzflow.parse(spec, f=1))}
    assert alone >= {"sign_flip", "gaussian", "nan", "inf", "zero", "huge", "ipm", "reverse", "bit_flip"}
    assert alone >= {"partial_drop", "model_replacement"}
    assert not alone & {"alie", "min_max", "opt_alie", "dyn_opt", "fang_krum"}


def test_model_replacement_boosts_by_the_number_of_clients() -> None:
    (reply, *_) = collect_replies(mods.send("model_replacement"), n=4)
    np.testing.assert_allclose(read_arrays(reply)["w"], 2 + 4 * (TRAINED["w"] - 2))
    (reply, *_) = collect_replies(mods.send("model_replacement(scale=3)"), n=4)
    np.testing.assert_allclose(read_arrays(reply)["w"], 2 + 3 * (TRAINED["w"] - 2))


def test_an_operator_that_is_no_attack_is_refused() -> None:
    with pytest.raises(SpecError, match="median is not an attack"):
        mods.send("median")


@pytest.mark.parametrize(
    ("mod", "f", "message"), [("nan", 2, "expects a mod, .* got 'nan'"), (mods.nan, 0.2, "got 0.2")]
)
def test_byzantine_refuses_a_wrong_argument_at_once(mod: Any, f: Any, message: str) -> None:
    with pytest.raises(TypeError, match=message):
        mods.byzantine(mod, f)


def test_backdoor_is_asked_of_the_train_function() -> None:
    requests = []
    client_app = ClientApp()

    @client_app.train(mods=[mods.send("model_replacement"), mods.backdoor])
    def handle_train(message: Message, context: Context) -> Message:
        requests.append((wants_backdoor(message), wants_label_flip(message)))
        content = {"arrays": to_record(TRAINED), "metrics": MetricRecord({"num-examples": 10})}
        return Message(RecordDict(content), reply_to=message)

    local = make_grid(2, hostile={0: client_app})
    content = RecordDict({"arrays": to_record(SENT), "config": ConfigRecord({"server-round": 1})})
    (reply,) = local.send_and_receive([Message(content, 100, MessageType.TRAIN)])
    assert requests == [(True, False)]
    np.testing.assert_allclose(read_arrays(reply)["w"], 2 + 2 * (TRAINED["w"] - 2))


def test_a_free_rider_sends_the_last_change_of_the_model_again() -> None:
    local = make_grid(1, hostile={0: make_app_with_mods(mods.free_rider)})

    def request_update(model: float) -> np.ndarray:
        sent = {"w": np.full(3, model, np.float32), "steps": np.array([4, 5])}
        (reply,) = local.send_and_receive([Message(RecordDict({"arrays": to_record(sent)}), 100, MessageType.TRAIN)])
        assert reply.content["metrics"]["num-examples"] == 10
        np.testing.assert_array_equal(read_arrays(reply)["steps"], [4, 5])
        return read_arrays(reply)["w"] - sent["w"]

    np.testing.assert_array_equal(request_update(2), [0, 0, 0])
    np.testing.assert_array_equal(request_update(5), [3, 3, 3])
    np.testing.assert_array_equal(request_update(4), [-1, -1, -1])


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("kind", [kind for kind in mods.MALFORMED if kind != "extra_metric"])
def test_every_malformed_reply_is_rejected_and_counts(kind: str) -> None:
    local = make_grid(5, hostile=dict.fromkeys(range(5), make_app_with_mods(byzantine(mods.malformed(kind), f=2))))
    robust = Robust(FedAvg(fraction_evaluate=0.0), "median", f=2)
    robust.start(local, to_record(SENT), num_rounds=1)
    assert [(rejection.node_id, rejection.malformed) for rejection in robust.audit[0].rejected] == [
        (100, True),
        (101, True),
    ]
    assert mods.malformed(kind.replace("_", "-")) is mods.MALFORMED[kind]


def test_an_unknown_kind_of_malformed_reply_is_refused() -> None:
    with pytest.raises(SpecError, match="did you mean truncated"):
        mods.malformed("truncate")


@pytest.mark.usefixtures("clock")
def test_a_slow_client_does_not_count_after_the_timeout_and_counts_before_it() -> None:
    for timeout, late in ((5.0, True), (30.0, False)):
        local = make_grid(
            5, hostile={1: make_app_with_mods(mods.slow(10.0)), **{k: make_app_with_mods() for k in (0, 2, 3, 4)}}
        )
        robust = Robust(FedAvg(fraction_evaluate=0.0), "median", f=1)
        robust.start(local, to_record(SENT), num_rounds=1, timeout=timeout)
        assert [rejection.node_id for rejection in robust.audit[0].rejected] == [101] * late
    with pytest.raises(ValueError, match=r"seconds.*>= 0"):
        mods.slow(-1)


def test_a_silent_client_waits_longer_than_flower(monkeypatch: pytest.MonkeyPatch) -> None:
    sleeps = []
    monkeypatch.setattr("time.sleep", sleeps.append)
    collect_replies(mods.silent, n=1)
    collect_replies(mods.silent, n=1, kind=MessageType.EVALUATE)
    assert len(sleeps) == 1
    assert sleeps[0] > 3600  # Strategy.start's default timeout


def test_a_crash_is_an_error_reply() -> None:
    (reply,) = collect_replies(mods.crash, n=1)
    assert "this client crashes on purpose" in reply.error.reason


@pytest.mark.parametrize("name", ["nan", "wrong_keys"])
def test_malformed_attack_replies_are_rejected(name: str) -> None:
    local = make_grid(5, hostile=dict.fromkeys(range(5), make_app_with_mods(byzantine(mods.MODS[name], f=2))))
    robust = Robust(FedAvg(), "median", f=2)
    robust.start(local, to_record(SENT), num_rounds=1)
    assert [rejection.node_id for rejection in robust.audit[0].rejected] == [100, 101]


@pytest.mark.parametrize(
    ("attack", "kind", "attackers"),
    [("sign_flip", MessageType.TRAIN, 2), ("none", MessageType.TRAIN, 0), ("sign_flip", MessageType.EVALUATE, 0)],
)
def test_attackers_log_their_node_ids(attack: str, kind: str, attackers: int, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO", "flwr"):
        collect_replies(byzantine(mods.chosen("attack"), f=2), kind=kind, run_config={"attack": attack})
    assert caplog.messages == [f"node {100 + k} attacks (partition-id {k})" for k in range(attackers)]


@pytest.mark.parametrize(("mod", "expected"), [(mods.send("sign_flip(scale=4)"), -2), (mods.free_rider, 2)])
def test_a_client_of_the_older_api_can_attack(mod, expected):
    from flwr.client import NumPyClient
    from flwr.common import FitIns, ndarrays_to_parameters, parameters_to_ndarrays
    from flwr.compat.common import recorddict_compat as compat

    class Client(NumPyClient):
        def fit(self, parameters, config):
            return [parameters[0] + 1], 10, {}

    def make_client(context: Context):
        return Client().to_client()

    grid = make_grid(1, {0: ClientApp(client_fn=make_client, mods=[byzantine(mod, f=1)])})
    content = compat.fitins_to_recorddict(FitIns(ndarrays_to_parameters([SENT["w"]]), {}), keep_input=True)
    (reply,) = grid.send_and_receive([Message(content, 100, MessageType.TRAIN)])
    (weights,) = parameters_to_ndarrays(compat.recorddict_to_fitres(reply.content, keep_input=True).parameters)
    assert weights.tolist() == [expected] * 3
