"""LocalGrid behaves as Flower's own grids do, within one process."""

import numpy as np
import pytest
from flwr.app import ConfigRecord, Context, Message, MessageType, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from byzflow_flower import LocalGrid
from tests.flower.federation import to_numpy, to_record


def make_app_from_handler(function) -> ClientApp:
    app = ClientApp()
    app.train()(function)
    app.query("peek")(function)
    return app


def send_to_nodes(
    grid: LocalGrid, nodes, content: RecordDict | None = None, kind: str = MessageType.TRAIN
) -> list[Message]:
    content = content or RecordDict({"config": ConfigRecord()})
    return grid.send_and_receive([Message(content, node, kind) for node in nodes])


def reply_with_call_count_and_config(message: Message, context: Context) -> Message:
    count = int(context.state["calls"]["count"]) + 1 if "calls" in context.state else 1
    context.state["calls"] = MetricRecord({"count": count})
    if message.content["config"].get("fail"):
        raise ValueError("asked to fail")
    facts = {"count": count, "node": context.node_id}
    facts |= {key: int(value) for key, value in (context.node_config | context.run_config).items()}
    return Message(RecordDict({"facts": MetricRecord(facts)}), reply_to=message)


def read_reported_values(reply: Message) -> dict[str, int]:
    return dict(reply.content["facts"])


def test_each_node_keeps_its_own_state() -> None:
    grid = LocalGrid(dict.fromkeys([7, 5], make_app_from_handler(reply_with_call_count_and_config)))
    send_to_nodes(grid, [7, 7, 5])
    assert [read_reported_values(reply)["count"] for reply in send_to_nodes(grid, [5, 7], kind="query.peek")] == [2, 3]


def test_a_failed_message_leaves_the_state_as_it_was_and_names_the_error() -> None:
    grid = LocalGrid({5: make_app_from_handler(reply_with_call_count_and_config)})
    send_to_nodes(grid, [5])
    (failed,) = send_to_nodes(grid, [5], RecordDict({"config": ConfigRecord({"fail": True})}))
    assert failed.has_error()
    assert failed.error.reason == "ValueError: asked to fail"
    assert failed.metadata.src_node_id == 5
    assert read_reported_values(send_to_nodes(grid, [5])[0])["count"] == 2


def test_context_holds_partitions_by_sorted_id_and_the_run_config() -> None:
    grid = LocalGrid(
        dict.fromkeys([9, 4, 6], make_app_from_handler(reply_with_call_count_and_config)),
        run_config={"seed": 3},
        node_configs={6: {"gpu": 1}},
    )
    assert list(grid.get_node_ids()) == [9, 4, 6]
    values_by_node = {
        read_reported_values(reply)["node"]: read_reported_values(reply) for reply in send_to_nodes(grid, [4, 6, 9])
    }
    assert values_by_node[4] == {"count": 1, "node": 4, "partition-id": 0, "num-partitions": 3, "seed": 3}
    assert values_by_node[9]["partition-id"] == 2
    assert values_by_node[6] == {"count": 1, "node": 6, "gpu": 1, "seed": 3}


def test_a_client_cannot_reach_into_the_server_or_another_client() -> None:
    kept = []

    def overwrite_received_message(message: Message, context: Context) -> Message:
        received_value = to_numpy(message.content["arrays"])["w"][0]
        message.content["arrays"]["w"].data = to_record({"w": np.ones(2)})["w"].data
        message.content["config"]["lr"] = 9.0
        context.state["arrays"] = message.content["arrays"]
        content = RecordDict({"arrays": message.content["arrays"], "m": MetricRecord({"seen": float(received_value)})})
        kept.append(content)
        return Message(content, reply_to=message)

    grid = LocalGrid(dict.fromkeys([1, 2], make_app_from_handler(overwrite_received_message)))
    sent = RecordDict({"arrays": to_record({"w": np.zeros(2)}), "config": ConfigRecord({"lr": 0.1})})
    replies = send_to_nodes(grid, [1, 2], sent)
    assert [reply.content["m"]["seen"] for reply in replies] == [0.0, 0.0]
    assert to_numpy(sent["arrays"])["w"].tolist() == [0, 0]
    assert sent["config"]["lr"] == 0.1
    kept[0]["arrays"]["w"].data = b"changed after it was sent"
    assert to_numpy(replies[0].content["arrays"])["w"].tolist() == [1, 1]


def test_messages_are_pushed_and_pulled_once() -> None:
    grid = LocalGrid({1: make_app_from_handler(reply_with_call_count_and_config)})
    message = grid.create_message(RecordDict({"config": ConfigRecord()}), MessageType.TRAIN, 1, "round-1")
    (message_id,) = grid.push_messages([message])
    (reply,) = grid.pull_messages([message_id, "unknown"])
    assert reply.metadata.reply_to_message_id == message_id
    assert reply.metadata.group_id == "round-1"
    assert grid.pull_messages([message_id]) == []


def test_an_unknown_node_is_named() -> None:
    with pytest.raises(ValueError, match=r"unknown node 3 .*\[1, 2\]"):
        send_to_nodes(LocalGrid(dict.fromkeys([2, 1], make_app_from_handler(reply_with_call_count_and_config))), [3])


def test_a_server_app_runs_on_it() -> None:
    from flwr.serverapp import Grid, ServerApp

    server = ServerApp()
    replies = []

    @server.main()
    def query_all_nodes(grid: Grid, context: Context) -> None:
        replies.extend(send_to_nodes(grid, grid.get_node_ids()))
        assert grid.run.run_id == 1

    server(LocalGrid({1: make_app_from_handler(reply_with_call_count_and_config)}), Context(1, 1, {}, RecordDict(), {}))
    assert read_reported_values(replies[0])["count"] == 1
