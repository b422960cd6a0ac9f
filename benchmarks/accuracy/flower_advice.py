"""Run `Robust` on the tasks of `byzflow benchmark`: is its log quiet, and is its rollback command safe to follow?

    python -m benchmarks.accuracy.flower_advice log        # healthy runs
    python -m benchmarks.accuracy.flower_advice rollback   # runs with a fault that begins midway

A rollback is good if the resumed model holds no faulty update, and no honest client is excluded.
"""

import argparse
import json
import logging
import re
import shlex
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from click.testing import CliRunner
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg

import byzflow
from byzflow.aggregation.arrays.layers import join_layers, split_layers
from byzflow.benchmark.drawn.cases import FAULTS, ONE_ANSWER
from byzflow.benchmark.drawn.clients import prepare_clients
from byzflow.benchmark.drawn.faults import LocalTraining
from byzflow.benchmark.drawn.tasks import SCENARIOS, Task, draw_tasks
from byzflow.cli import group
from byzflow_flower import LocalGrid, Robust

FIRST_ID = 100
SMALL_MODELS = ("MLP", "linear", "embedding")
LONG_ROUNDS = 100
ROLLBACK_RUNS, ROLLBACK_ROUNDS = 20, 40
ROLLBACK_CASES = (*FAULTS[:2], ONE_ANSWER, *FAULTS[2:])


class TaskGrid(LocalGrid):
    """The clients of a task. With a `fault`, the faulty ones have it in the second half of the rounds."""

    def __init__(self, task: Task, fault: str) -> None:
        self.clients = prepare_clients(task)
        self.training = LocalTraining(self.clients, fault)
        self.onset = task.rounds // 2 if fault else task.rounds
        self.faulty_updates = 0
        self.stale_models: dict[int, torch.Tensor] = {}
        app = ClientApp()
        app.train()(self._reply)
        super().__init__({FIRST_ID + client: app for client in range(task.clients)})

    def _deliver_messages(self, messages: Any, timeout: float | None) -> dict[str, Message]:
        """Train all clients of the round at once. Those that drop out do not reply."""
        requests = {message.metadata.dst_node_id - FIRST_ID: message for message in messages}
        if not requests:
            return {}
        content = next(iter(requests.values())).content
        index = content["config"]["server-round"] - 1
        senders = [client for client in self.clients.plans[index].senders if client in requests]
        faulty = [client for client in senders if client in self.clients.faulty and index >= self.onset]
        self.faulty_updates += len(faulty)
        self.model = join_layers(content["arrays"].to_torch_state_dict())
        self.replies = self.training.train_round(index, self.model.expand(len(senders), -1), senders, faulty)
        if self.training.fault == "stale model":  # a sum of model and update would differ by rounding
            for client in faulty:
                self.stale_models.setdefault(client, self.model + self.replies.sent[client])
        return super()._deliver_messages([requests[client] for client in senders], timeout)

    def _reply(self, message: Message, context: Context) -> Message:
        client = context.node_id - FIRST_ID
        model = self.stale_models.get(client, self.model + self.replies.sent[client])
        arrays = ArrayRecord(split_layers(model, self.clients.layers))
        metrics = MetricRecord({"num-examples": self.clients.sizes[client], "train_loss": self.replies.losses[client]})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


class PlannedSampling(FedAvg):
    """Samples the clients that the task has planned for each round."""

    def configure_train(self, server_round: int, arrays: ArrayRecord, config: Any, grid: Any) -> list[Message]:
        plan = grid.clients.plans[server_round - 1]
        sample = {FIRST_ID + client for client in plan.senders + plan.missing}
        messages = super().configure_train(server_round, arrays, config, grid)
        return [message for message in messages if message.metadata.dst_node_id in sample]


class OwnLines(logging.Handler):
    """Collects the records that byzflow, and not Flower, logs at Flower's default level."""

    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self.records: list[logging.LogRecord] = []

    def emit(self, record: logging.LogRecord) -> None:
        if "flwr" not in Path(record.pathname).parts:
            self.records.append(record)


def train(grid: TaskGrid, rule: str, **options: Any) -> tuple[Robust, float]:
    """Return the strategy after a run, and the test score of its model."""
    clients = grid.clients
    task = clients.task
    inner: FedAvg = PlannedSampling(fraction_evaluate=0.0)
    if task.server_lr:  # no such task samples
        inner = FedAdam(fraction_evaluate=0.0, eta=task.server_lr)
    strategy = Robust(inner, rule, f=task.f, **options)
    result = strategy.start(grid, ArrayRecord(split_layers(clients.first_model, clients.layers)), task.rounds)
    return strategy, round(clients.measure_score(join_layers(result.arrays.to_torch_state_dict())), 1)


def measure_log(task: Task, rule: str, log: OwnLines) -> dict[str, Any]:
    log.records.clear()
    train(TaskGrid(task, ""), rule)
    warnings = [record.getMessage() for record in log.records if record.levelno >= logging.WARNING]
    return {"good": not warnings, "rounds": task.rounds, "lines": len(log.records), "first warning": warnings[:1]}


def measure_rollback(task: Task, rule: str, fault: str, folder: Path) -> dict[str, Any]:
    grid = TaskGrid(task, fault)
    strategy, score = train(grid, rule, checkpoint=folder / "run", keep_checkpoints=True)
    command = re.search(r"`byzflow (rewind .* --round \d+)`", str(byzflow.make_verdict(strategy)))
    if command is None:
        cleared = {node - FIRST_ID for audit in strategy.audit for node in audit.suspects or ()}
        num_cleared = len(cleared.intersection(grid.clients.faulty))
        return {"good": False, "fault": fault, "score": score, "round": None, "faulty but cleared": num_cleared}
    output = CliRunner().invoke(group, shlex.split(command[1])).output
    ((checkpoint, excluded),) = re.findall(r'with checkpoint=(".*"), exclude_nodes=(\[.*\])', output)
    nodes = json.loads(excluded)
    grid = TaskGrid(task, fault)
    resumed, new_score = train(grid, rule, checkpoint=json.loads(checkpoint), exclude_nodes=nodes)
    kept_round = resumed.audit[0].server_round - 1
    lost = sum(node - FIRST_ID in grid.clients.honest for node in nodes)
    return {
        "good": kept_round <= grid.onset and not grid.faulty_updates and not lost,
        "fault": fault,
        "score": score,
        "round": kept_round,
        "new score": new_score,
        "honest lost": lost,
        "faulty updates": grid.faulty_updates,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=["log", "rollback"])
    parser.add_argument("--aggregator", default="auto")
    parser.add_argument("--seed", type=int, default=2027, help="of the tasks")
    parser.add_argument("--json", action="store_true", help="print each run as a line of JSON")
    options = parser.parse_args()
    torch.set_flush_denormal(True)
    log = OwnLines()
    for name in ("flwr", "byzflow"):
        logging.getLogger(name).handlers = [log]
    tasks = [task for task in draw_tasks("server", options.seed) if task.model in SMALL_MODELS and task.data != "mnist"]
    tasks = [task for task in tasks if task.scenario in SCENARIOS]
    if options.part == "log":
        tasks += [replace(task, rounds=LONG_ROUNDS) for task in tasks if task.sampled or task.index < 2]
    else:  # with 2f + 1 clients, none can be excluded
        tasks = [replace(task, rounds=ROLLBACK_ROUNDS) for task in tasks if task.clients > 3 * task.f][:ROLLBACK_RUNS]
    num_good = 0
    for index, task in enumerate(tasks):
        if options.part == "log":
            row = measure_log(task, options.aggregator, log)
        else:
            with TemporaryDirectory() as folder:
                row = measure_rollback(
                    task, options.aggregator, ROLLBACK_CASES[index % len(ROLLBACK_CASES)], Path(folder)
                )
        num_good += row["good"]
        if options.json:
            print(json.dumps({"task": task.name, **row}))
        else:
            print(f"{task.scenario:21}", ", ".join(f"{name}: {value}" for name, value in row.items()), flush=True)
    if not options.json:
        print(f"{num_good} of {len(tasks)} runs are good")


if __name__ == "__main__":
    main()
