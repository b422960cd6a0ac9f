"""Gossip relayed by the server: its results, the faults that it tolerates, and its audit."""

import logging
import math
import re
from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any

import networkx as nx
import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, Result

from benchmarks.accuracy.sending_grid import SendingGrid
from byzflow.aggregation.state import ByNode
from byzflow.errors import ByzflowError, SpecError
from byzflow_flower import GossipStrategy, LocalGrid, byzantine, gossip_client
from byzflow_flower.digits import client_app, task
from byzflow_flower.digits.settings import Settings
from byzflow_flower.gossip.client import _load_state, _store_state
from byzflow_flower.mods import send, sign_flip
from tests.flower.federation import (
    BATCH_NORM,
    make_client,
    make_initial_model,
    make_reply,
    make_target_model,
    measure_target_distance,
    run_strategy,
    to_numpy,
    to_record,
)
from tests.tiers import weekly_case

NODES = 8
ATTACKER = 103


def make_gossip_client(
    answer: Callable[..., Message] = make_reply, spec: str = "trimmed_mean", f: int | None = 1, **more: Any
) -> ClientApp:
    """An app of the test federation that mixes."""
    client_app = make_client(answer, **more)
    gossip_client(client_app, spec, f)
    return client_app


def make_gossip_grid(spec: str = "trimmed_mean", f: int | None = 1, attacker: ClientApp | None = None) -> LocalGrid:
    honest = make_gossip_client(spec=spec, f=f)
    return LocalGrid({100 + place: honest for place in range(NODES)} | ({ATTACKER: attacker} if attacker else {}))


def run_gossip(
    strategy: GossipStrategy, local_grid: LocalGrid, rounds: int = 3, arrays: ArrayRecord | None = None, **more: Any
) -> Result:
    return strategy.start(local_grid, arrays or make_initial_model(), num_rounds=rounds, **more)


@pytest.mark.parametrize(
    ("spec", "n", "degree"),
    [("ring", 8, 2), ("ring", 3, 2), ("ring", 2, 1), ("k_regular:4", 9, 4), ("k-regular:3", 8, 3), ("complete", 5, 4)],
)
def test_named_graphs(spec: str, n: int, degree: int) -> None:
    graph = GossipStrategy(spec, n).graph
    assert {graph.degree(place) for place in graph.nodes} == {degree}
    assert graph.nodes == tuple(range(n))


@pytest.mark.parametrize("spec", ["rings", "ring:3", "k_regular:x", "k_regular:3", "k_regular:9", "k_regular:0"])
def test_malformed_graph_names_are_refused(spec: str) -> None:
    with pytest.raises(SpecError, match="k_regular:"):
        GossipStrategy(spec, 9)
    with pytest.raises(SpecError, match="2 to 10000 nodes"):
        GossipStrategy("ring", 1)
    with pytest.raises(SpecError, match="does not change"):
        GossipStrategy("random_matchings", 4)


def test_graphs_that_are_refused() -> None:
    lonely = nx.path_graph(3)
    lonely.add_edge(7, 7)
    for graph in (lonely, nx.DiGraph([(0, 1), (1, 0)]), nx.empty_graph(3), nx.path_graph(1)):
        with pytest.raises(SpecError, match=r"nodes.*a neighbour"):
            GossipStrategy(graph)
    with pytest.raises(SpecError, match=r"nodes=5.*has 4"):
        GossipStrategy(nx.star_graph(3), 5)
    with pytest.raises(SpecError, match="nodes is missing"):
        GossipStrategy("ring")


@pytest.mark.medium
def test_with_mean_on_the_complete_graph_every_node_has_fedavgs_model() -> None:
    local_grid = make_gossip_grid("mean", None)
    strategy = GossipStrategy("complete", NODES)
    result = run_gossip(strategy, local_grid)
    expected = to_numpy(run_strategy(FedAvg(), make_gossip_grid("mean", None)).arrays)
    for model in [result.arrays, *strategy.models.values()]:
        for name, values in to_numpy(model).items():
            np.testing.assert_allclose(values, expected[name], atol=1e-6)
            assert values.dtype == np.float32
    assert strategy.audit[-1].consensus_distance == pytest.approx(0, abs=1e-5)


def test_one_round_of_mean_on_a_path_is_the_mean_of_each_neighbourhood() -> None:
    strategy = GossipStrategy(nx.path_graph(["a", "b", "c"]))
    run_gossip(strategy, LocalGrid(dict.fromkeys((5, 6, 7), make_gossip_client(spec="mean", f=None))), rounds=1)
    stepped = [0.5 * make_target_model(place)["layer.weight"] for place in range(3)]
    for node, neighbourhood in {5: (0, 1), 6: (0, 1, 2), 7: (1, 2)}.items():
        expected = np.mean([stepped[place] for place in neighbourhood], axis=0)
        np.testing.assert_allclose(to_numpy(strategy.models[node])["layer.weight"], expected, atol=1e-6)


def test_buffers_are_medians_and_keep_their_dtype() -> None:
    strategy = GossipStrategy("ring", NODES)
    result = run_gossip(strategy, make_gossip_grid(), rounds=2, arrays=make_initial_model(**BATCH_NORM))
    for model in [result.arrays, *strategy.models.values()]:
        arrays = to_numpy(model)
        assert arrays["norm.num_batches_tracked"].item() == 2**40 + 2
        assert (arrays["steps"].dtype, arrays["steps"].tolist()) == (np.uint8, [252, 9])


def make_answer_replacing_arrays(**arrays: Any) -> Callable[..., Message]:
    """An answer with some arrays replaced, or (None) left out."""

    def reply_with_replaced_arrays(message: Message, model: dict[str, np.ndarray], metrics: dict[str, Any]) -> Message:
        merged = model | {name.replace("__", "."): values for name, values in arrays.items()}
        return make_reply(message, {name: values for name, values in merged.items() if values is not None}, metrics)

    return reply_with_replaced_arrays


def raise_runtime_error(message: Message, model: dict[str, np.ndarray], metrics: dict[str, Any]) -> Message:
    raise RuntimeError("out of luck")


def reply_with_two_models(message: Message, model: dict[str, np.ndarray], metrics: dict[str, Any]) -> Message:
    content = {"arrays": to_record(model), "more": to_record(model), "metrics": MetricRecord(metrics)}
    return Message(RecordDict(content), reply_to=message)


def reply_without_model(message: Message, model: dict[str, np.ndarray], metrics: dict[str, Any]) -> Message:
    return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)


def reply_with_truncated_array(message: Message, model: dict[str, np.ndarray], metrics: dict[str, Any]) -> Message:
    arrays = to_record(model)
    arrays["layer.weight"].data = arrays["layer.weight"].data[:-4]
    return make_reply(message, arrays, metrics)


MALFORMED = {
    "NaN": (
        make_answer_replacing_arrays(layer__bias=np.full(4, np.nan, np.float32)),
        "array 'layer.bias' holds 4 NaN or Inf",
    ),
    "shape": (
        make_answer_replacing_arrays(layer__bias=np.zeros((2, 2), np.float32)),
        "array 'layer.bias' has shape (2, 2), (4,) was sent",
    ),
    "dtype": (
        make_answer_replacing_arrays(layer__bias=np.zeros(4, int)),
        "array 'layer.bias' is int64, float32 was sent",
    ),
    "missing": (make_answer_replacing_arrays(layer__bias=None), "other keys than sent: missing 'layer.bias'"),
    "extra": (make_answer_replacing_arrays(other=np.zeros(3)), "other keys than sent: extra 'other'"),
    "cut off": (reply_with_truncated_array, "array 'layer.weight' holds 44 bytes, its shape needs 48"),
}


@pytest.mark.medium
@pytest.mark.parametrize("name", MALFORMED)
@pytest.mark.parametrize("graph", ["ring", "k_regular:4"])
def test_a_malformed_neighbour_is_dropped_and_named_by_its_neighbours(name: str, graph: str) -> None:
    answer, reason = MALFORMED[name]
    strategy = GossipStrategy(graph, NODES)
    run_gossip(strategy, make_gossip_grid(attacker=make_gossip_client(answer)))
    neighbours = {100 + place for place in strategy.graph.neighbours(ATTACKER - 100)}
    for audit in strategy.audit:
        assert audit.dropped.keys() - {ATTACKER} == neighbours  # to the liar, the honest ones may be malformed
        for node in neighbours:
            (dropped,) = audit.dropped[node]
            assert (dropped.node_id, dropped.reason) == (ATTACKER, reason)
    for node in strategy.models.keys() - {ATTACKER}:
        assert measure_target_distance(strategy.models[node]) < 0.9
    assert strategy.audit[-1].consensus_distance < 0.5


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (raise_runtime_error, "error 2: RuntimeError: out of luck"),
        (reply_with_two_models, "it holds 2 ArrayRecords, must be 1"),
        (reply_without_model, "it holds 0 ArrayRecords, must be 1"),
        (make_answer_replacing_arrays(layer__bias=np.zeros(100_000, np.float32)), "its model has 400"),
    ],
    ids=["error", "two models", "no model", "too large"],
)
def test_the_server_rejects_replies_that_it_cannot_relay(answer: Callable[..., Message], reason: str) -> None:
    strategy = GossipStrategy("ring", NODES)
    result = run_gossip(strategy, make_gossip_grid(attacker=make_gossip_client(answer)))
    for audit in strategy.audit:
        (rejected,) = audit.rejected
        assert (rejected.node_id, rejected.reason[: len(reason)]) == (ATTACKER, reason)
        assert not audit.dropped
    assert result.train_metrics_clientapp[3][f"gossip-rejected/{ATTACKER}"] == 1
    for node in strategy.models.keys() - {ATTACKER}:
        assert measure_target_distance(strategy.models[node]) < 0.9


class GridWithLostAndRepeatedReplies(SendingGrid):
    """Loses the replies of one node, and delivers those of another twice."""

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        replies = [reply for reply in super().send_and_receive(messages) if reply.metadata.src_node_id != ATTACKER]
        return replies + replies[:1]


def test_missing_and_repeated_replies_are_reported_and_tolerated() -> None:
    strategy = GossipStrategy("k_regular:4", NODES)
    run_gossip(strategy, GridWithLostAndRepeatedReplies(dict.fromkeys(range(100, 108), make_gossip_client())))
    reasons = {(rejection.node_id, rejection.reason) for rejection in strategy.audit[-1].rejected}
    assert reasons == {(ATTACKER, "no reply"), (100, "it was not asked, or has answered already")}
    assert max(measure_target_distance(model) for node, model in strategy.models.items() if node != ATTACKER) < 0.9
    assert measure_target_distance(strategy.models[ATTACKER]) == measure_target_distance(
        make_initial_model()
    )  # it has the model it started from


class GridWithUnavailableNode(SendingGrid):
    """Says of one node, in its own name, that it is lost: as a SuperLink does when heartbeats stay out."""

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        replies = super().send_and_receive(messages)
        lost = {message.metadata.message_id for message in messages if message.metadata.dst_node_id == ATTACKER}
        for place, reply in enumerate(replies):
            if reply.metadata.reply_to_message_id in lost:
                replies[place] = Message(Error(5, "Node Unavailable"), reply_to=reply)
                replies[place].metadata.__dict__.update(_src_node_id=1, _reply_to_message_id=lost.pop())
        return replies


def test_an_error_of_the_superlink_is_attributed_to_the_lost_node() -> None:
    strategy = GossipStrategy("ring", NODES)
    run_gossip(strategy, GridWithUnavailableNode(dict.fromkeys(range(100, 108), make_gossip_client())))
    for audit in strategy.audit:
        assert [(rejection.node_id, rejection.reason) for rejection in audit.rejected] == [
            (ATTACKER, "error 5: Node Unavailable")
        ]


@pytest.mark.medium
def test_finite_but_huge_numbers_move_nobody_under_the_rule_and_everybody_under_the_mean() -> None:
    attacker = make_answer_replacing_arrays(layer__weight=np.full((3, 4), 1e30, np.float32))
    for spec, f, survives in (("trimmed_mean", 1, True), ("nnm | trimmed_mean", 1, True), ("mean", None, False)):
        strategy = GossipStrategy("ring", NODES)
        run_gossip(strategy, make_gossip_grid(spec, f, make_gossip_client(attacker, spec, f)), rounds=4)
        worst = max(measure_target_distance(model) for node, model in strategy.models.items() if node != ATTACKER)
        assert (worst < 0.9) is survives
        assert math.isfinite(strategy.audit[-1].consensus_distance)


def test_a_false_accusation_is_a_claim_of_one_node_and_bounded() -> None:
    attacker = make_client()

    @attacker.query("mix")
    def accuse_other_nodes(message: Message, context: Context) -> Message:
        everybody = [f"{node} it is bad\n" * 100 for node in (102, 102, 104, 105, 10**30)] + ["", "x y"]
        report = ConfigRecord({"dropped": everybody, "kept-model": "why\n" * 1000})
        return Message(RecordDict({"arrays": message.content["arrays"], "gossip": report}), reply_to=message)

    strategy = GossipStrategy("ring", NODES)
    run_gossip(strategy, make_gossip_grid(attacker=attacker), rounds=1)
    (audit,) = strategy.audit
    assert not audit.rejected
    assert [(node, [rejection.node_id for rejection in dropped]) for node, dropped in audit.dropped.items()] == [
        (ATTACKER, [102])
    ]
    assert all(len(line) < 1200 and "\n" not in line for line in audit.lines())


@pytest.mark.medium
def test_a_node_whose_model_became_infinite_is_named_and_goes_on_from_its_last_good_one() -> None:
    def send_inf_in_round_2(message: Message, model: dict[str, np.ndarray], metrics: dict[str, Any]) -> Message:
        if message.content["config"]["server-round"] == 2:
            model["layer.bias"] = np.full(4, np.inf, np.float32)
        return make_reply(message, model, metrics)

    strategy = GossipStrategy("ring", NODES)
    run_gossip(strategy, make_gossip_grid(attacker=make_gossip_client(send_inf_in_round_2)), rounds=4)
    (rejected,) = strategy.audit[1].rejected
    assert rejected.node_id == ATTACKER
    assert re.search(r"own model.*'layer\.bias'.* 4 NaN", rejected.reason)
    assert not strategy.audit[3].rejected
    assert not strategy.audit[3].dropped
    assert measure_target_distance(strategy.models[ATTACKER]) < 0.9


def test_mistakes_end_the_first_round_in_one_line() -> None:
    with pytest.raises(ByzflowError, match=r"could mix.*krum\(f=1\).*5 senders, got 3"):
        run_gossip(GossipStrategy("ring", NODES), make_gossip_grid("krum", 1))
    with pytest.raises(ByzflowError, match=r"could mix.*mean krum"):
        run_gossip(GossipStrategy("ring", NODES), make_gossip_grid("krumm", 1))
    for spec, need in (("direction_filter | median", "matrices"), ("loss_selection", "loss of the server")):
        with pytest.raises(ByzflowError, match=f"no node could mix.*{need}"):
            run_gossip(GossipStrategy("ring", NODES), make_gossip_grid(spec, 1))
    with pytest.raises(ByzflowError, match="no node could mix"):  # nothing is mounted
        run_gossip(GossipStrategy("ring", NODES), LocalGrid(dict.fromkeys(range(NODES), make_client())))
    with pytest.raises(ByzflowError, match=r"no node trained.*node 0:.*out of luck"):
        run_gossip(
            GossipStrategy("ring", NODES),
            LocalGrid(dict.fromkeys(range(NODES), make_gossip_client(raise_runtime_error))),
        )
    with pytest.raises(ByzflowError, match=r"9 nodes.* 8 .*0\.1 s"):
        run_gossip(GossipStrategy("ring", 9, patience=0.1), make_gossip_grid())


def test_a_later_round_in_which_all_nodes_fail_ends_no_run(caplog: pytest.LogCaptureFixture) -> None:
    def fail_in_round_2(message: Message, *answer: Any) -> Message:
        if message.content["config"]["server-round"] == 2:
            raise RuntimeError("no power")
        return make_reply(message, *answer)

    strategy = GossipStrategy("ring", NODES)
    run_gossip(strategy, LocalGrid(dict.fromkeys(range(NODES), make_gossip_client(fail_in_round_2))))
    assert [len(audit.rejected) for audit in strategy.audit] == [0, NODES, 0]
    assert "no node trained" in caplog.text


def test_for_neighbours_that_cannot_be_used_the_own_model_stands_in() -> None:
    bad = make_gossip_client(MALFORMED["NaN"][0])
    strategy = GossipStrategy("complete", 3)
    run_gossip(strategy, LocalGrid({1: make_gossip_client(spec="krum", f=0), 2: bad, 3: bad}), rounds=1)
    assert len(strategy.audit[0].dropped[1]) == 2
    np.testing.assert_allclose(
        to_numpy(strategy.models[1])["layer.weight"], 0.5 * make_target_model(0)["layer.weight"], atol=1e-6
    )


def test_attack_mods_do_not_act_on_mixing() -> None:
    honest = make_gossip_client()
    attacker = ClientApp(mods=[sign_flip])

    @attacker.train()
    def handle_train(message: Message, context: Context) -> Message:
        arrays = {name: values + 1 for name, values in to_numpy(message.content["arrays"]).items()}
        return make_reply(message, arrays, {"num-examples": 1})

    gossip_client(attacker, "trimmed_mean", f=1)
    strategy = GossipStrategy("ring", NODES)
    run_gossip(strategy, LocalGrid({100 + place: honest for place in range(NODES)} | {ATTACKER: attacker}), rounds=1)
    assert not strategy.audit[0].rejected
    assert not strategy.audit[0].dropped


@pytest.mark.slow
@pytest.mark.parametrize("graph", ["ring", weekly_case("k_regular:4")])
def test_digits_are_learned_by_robust_mixing_and_lost_by_the_mean(graph: str) -> None:
    settings = Settings(malicious=1, dirichlet_alpha=10.0)
    _, test = task.load(0)

    def evaluate_accuracy(server_round: int, arrays: ArrayRecord) -> MetricRecord:
        model = task.make_model(0)
        model.load_state_dict(arrays.to_torch_state_dict())
        return MetricRecord({"accuracy": task.evaluate(model, test)[1]})

    def measure_worst_and_median_accuracy(spec: str, f: int | None) -> tuple[float, float]:
        node = ClientApp()
        node.train(mods=[byzantine(send("sign_flip(scale=10)"), f=1)])(client_app.train)
        gossip_client(node, spec, f)
        strategy = GossipStrategy(graph, NODES)
        arrays = ArrayRecord(task.make_model(0).state_dict())
        local_grid = LocalGrid(dict.fromkeys(range(NODES), node), run_config=settings.run_config())
        result = strategy.start(local_grid, arrays, num_rounds=10, evaluate_fn=evaluate_accuracy)
        honest = [float(evaluate_accuracy(10, strategy.models[node_id])["accuracy"]) for node_id in range(1, NODES)]  # type: ignore[arg-type]
        return min(honest), float(result.evaluate_metrics_serverapp[10]["accuracy"])  # type: ignore[arg-type]

    logging.getLogger("flwr").setLevel(logging.WARNING)
    try:
        robust, median = measure_worst_and_median_accuracy("trimmed_mean", 1)
        assert robust > 0.7
        assert median > 0.8
        assert measure_worst_and_median_accuracy("mean", None)[0] < 0.3
    finally:
        logging.getLogger("flwr").setLevel(logging.INFO)


@pytest.mark.medium
def test_the_advised_rule_gets_the_model_from_before_the_training_and_other_rules_do_not() -> None:
    def record_sent_and_start_models(spec: str) -> tuple[list[Any], list[Any]]:
        sent: list[Any] = []
        starts: list[Any] = []

        class ModelRecordingGrid(SendingGrid):
            def send_and_receive(self, messages: Any, **options: Any) -> list[Message]:
                first = messages[0]
                records = first.content.array_records
                if first.metadata.message_type == "train":
                    sent.append(to_numpy(records["arrays"])["layer.weight"].tolist())
                elif "round-start" in records:
                    starts.append(to_numpy(records["round-start"])["layer.weight"].tolist())
                return super().send_and_receive(messages, **options)

        run_gossip(
            GossipStrategy("k_regular:4", NODES),
            ModelRecordingGrid(dict.fromkeys(range(NODES), make_gossip_client(spec=spec))),
        )
        return sent, starts

    sent, starts = record_sent_and_start_models("auto")
    assert len(sent) == 3
    assert starts == sent[1:]
    assert record_sent_and_start_models("ios")[1] == []


@pytest.mark.medium
def test_the_advised_rule_withstands_a_far_model() -> None:
    strategy = GossipStrategy("k_regular:4", NODES)
    run_gossip(
        strategy,
        make_gossip_grid(
            "auto",
            attacker=make_gossip_client(
                make_answer_replacing_arrays(layer__weight=np.full((3, 4), 1e6, np.float32)), "auto"
            ),
        ),
        rounds=6,
    )
    assert not any(audit.rejected or audit.kept for audit in strategy.audit)
    assert max(measure_target_distance(model) for node, model in strategy.models.items() if node != ATTACKER) < 0.9


def test_without_patience_a_deployment_waits_an_hour_for_each_node(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = [0.0]

    class GridWithLateNodes(LocalGrid):
        def get_node_ids(self) -> list[int]:
            return super().get_node_ids()[: int(clock[0] // 1000)]

    def advance_clock(seconds: float) -> None:
        clock[0] += 100

    monkeypatch.setattr(
        "byzflow_flower.gossip.strategy.time", SimpleNamespace(monotonic=lambda: clock[0], sleep=advance_clock)
    )
    monkeypatch.setattr("byzflow_flower.gossip.strategy.choose_patience", lambda grid: 3600)
    late = GridWithLateNodes(dict.fromkeys(range(5), make_gossip_client()))
    with pytest.raises(ByzflowError, match=r"0 are connected.* 60 s"):
        run_gossip(GossipStrategy("ring", 5, patience=60), late)
    assert run_gossip(GossipStrategy("ring", 5), late, rounds=1).train_metrics_clientapp
    with pytest.raises(ByzflowError, match=r"5 are connected.* 3600 s"):
        run_gossip(GossipStrategy("ring", 6), late)


def test_a_node_that_returns_under_a_new_id_is_named_once(caplog: pytest.LogCaptureFixture) -> None:
    restarted = []

    def fail_and_mark_restart(message: Message, *answer: Any) -> Message:
        restarted.append(True)
        raise RuntimeError("no power")

    class GridWithRestartedNode(LocalGrid):
        def get_node_ids(self) -> list[int]:
            return [0, 1, 2, 77 if restarted else 3]

    run_gossip(
        GossipStrategy("complete", 4),
        GridWithRestartedNode(
            dict.fromkeys(range(3), make_gossip_client()) | {3: make_gossip_client(fail_and_mark_restart)}
        ),
    )
    assert len(re.findall(r"node 3\b.*node 77\b.*graph", caplog.text)) == 1


@pytest.mark.medium
def test_a_client_keeps_its_drift_also_if_its_run_began_without_one() -> None:
    nodes = make_gossip_grid("auto")
    _store_state(nodes.contexts[100], {"sender_evidence": ByNode()})
    run_gossip(GossipStrategy("complete", NODES), nodes)
    assert ["drift_origin" in _load_state(nodes.contexts[node]) for node in (100, 101)] == [True, True]
