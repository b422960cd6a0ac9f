"""A trial of an app of Flower's older API, whose server asks each client alone. An attack needs all replies at once."""

from collections.abc import Callable
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.server.history import History
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result

from byzflow_flower.arrays.parameters import to_parameters, to_record


class AttackedStrategy:
    """Trains the sampled clients through `grid`, and gives the server stand-ins that return the attacked results.

    `grid` must reach `app`, which calls the real clients.
    """

    grid: Grid

    def __init__(self, on_round: Callable[[int], None]) -> None:
        self.strategy: Any = None
        self.app = ClientApp()
        self.app.train()(self._fit_client)
        self._on_round = on_round
        self._sample: dict[int, Any] = {}
        self._results: dict[int, Any] = {}
        self._round = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self.strategy, name)

    def configure_fit(self, server_round: int, parameters: Any, client_manager: Any) -> list[tuple[Any, Any]]:
        if server_round > 1:
            self._on_round(server_round - 1)
        sample = self.strategy.configure_fit(server_round, parameters, client_manager)
        self._sample = {int(client.cid): (client, instructions) for client, instructions in sample}
        self._round = server_round
        self._results = {}
        messages = []
        for node, (_, instructions) in sorted(self._sample.items()):
            messages.append(Message(RecordDict({"arrays": to_record(instructions.parameters)}), node, "train"))
        stand_ins = []
        for reply in self.grid.send_and_receive(messages):
            node = reply.metadata.src_node_id
            client, instructions = self._sample[node]
            stand_in = copy(client)
            stand_in.fit = partial(_read_result, reply, self._results.get(node))
            stand_ins.append((stand_in, instructions))
        return stand_ins

    def aggregate_fit(self, server_round: int, results: list[Any], failures: list[Any]) -> Any:
        ordered = sorted(results, key=lambda pair: int(pair[0].cid))
        real = [(self._sample[int(client.cid)][0], result) for client, result in ordered]
        return self.strategy.aggregate_fit(server_round, real, failures)

    def _fit_client(self, message: Message, context: Context) -> Message:
        client, instructions = self._sample[context.node_id]
        result = self._results[context.node_id] = client.fit(instructions, timeout=None, group_id=self._round)
        return Message(RecordDict({"arrays": to_record(result.parameters)}), reply_to=message)


def evaluate_record(strategy: Any, server_round: int, arrays: ArrayRecord) -> dict[str, Any] | None:
    """Return the evaluation of an older strategy at the server, as an `evaluate_fn` of the Message API would."""
    result = strategy.evaluate(server_round, to_parameters(arrays))
    return None if result is None else {"loss": result[0], **result[1]}


def convert_history(history: History) -> Result:
    return Result(
        train_metrics_clientapp=_group_by_round(history.metrics_distributed_fit),
        evaluate_metrics_clientapp=_group_by_round({"loss": history.losses_distributed} | history.metrics_distributed),
        evaluate_metrics_serverapp=_group_by_round({"loss": history.losses_centralized} | history.metrics_centralized),
    )


def _read_result(reply: Message, result: Any, *args: Any, **kwargs: Any) -> Any:
    if result is None:
        raise ValueError("the client has failed")
    return replace(result, parameters=to_parameters(reply.content.array_records["arrays"]))


def _group_by_round(curves: dict[str, Any]) -> dict[int, MetricRecord]:
    records: dict[int, MetricRecord] = {}
    for name, values in curves.items():
        for number, value in values:
            if hasattr(value, "__float__"):
                records.setdefault(number, MetricRecord())[name] = float(value)
    return records
