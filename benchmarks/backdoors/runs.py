"""One run as a federation of byzflow, and the file that keeps finished runs."""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor

from benchmarks.backdoors import stacked_cnn, tasks
from byzflow import Federation, LearnerNode
from byzflow.config.build import build_federation, run_rounds
from byzflow.config.config import Config, parse_config, set_key
from byzflow.federation.network.messages import SERVER
from byzflow.learning.batches import TensorBatches
from byzflow.learning.models import MODELS
from byzflow.learning.sample_loss import SampleLoss
from byzflow.registry.spec import parse_attack
from byzflow_aggregators import loss_selection
from byzflow_attacks import candidates

FIRST_SEED = 100  # the rules were chosen with lower ones
SERVER_SAMPLES = 100
RARE_CLASS = 9
EVALUATIONS = 20  # of an attack that searches, in each round
SENSOR_SITES, SENSOR_NOISE = 2, 0.3
SETTINGS = {"federation.rounds": 30, "federation.exchange": "updates", "nodes.count": 10, "data.partition": "dirichlet"}
Metrics = dict[str, float]


@dataclass(frozen=True)
class Run:
    """A task with a rule and an attack. The case, from 0 on, sets the seed, the skew and the number of attackers."""

    task: str
    rule: str
    attack: str
    """Empty if nobody attacks."""
    case: int
    attackers: int | None = None
    """The number of attackers among ten clients. The default is one or two."""
    alpha: float | None = None
    """The concentration of the Dirichlet partition. The default is 1.0 or 0.3."""
    changes: tuple[str, ...] = ()
    """Names in `CHANGES`, beside those of the task."""
    later_rounds: int = 0
    """Further rounds, in which the success of the trigger is recorded."""

    def make_settings(self) -> dict[str, Any]:
        """Return the keys of its configuration, but for the server's share, which needs the data."""
        task = tasks.TASKS[self.task]
        settings: dict[str, Any] = SETTINGS | dict(task.settings)
        attackers = (self.attackers or (1, 2, 2, 1)[self.case % 4]) if self.attack else 0
        count, is_sampled = settings["nodes.count"], "federation.fraction" in settings
        settings["federation.rounds"] += self.later_rounds
        f = max(2, attackers) * (3 if is_sampled else 1)  # the malicious share of a sample varies
        return settings | {
            "federation.seed": FIRST_SEED + self.case,
            "nodes.byzantine": attackers * count // 10,
            "data.name": f"{tasks.__name__}:{task.data}",
            "data.alpha": self.alpha or (1.0, 0.3)[self.case % 2],
            "model.name": task.model if task.model in MODELS else f"{tasks.__name__}:{task.model}",
            "aggregation.aggregator": self.rule,
            "aggregation.f": 0 if self.rule == "mean" else f,
            "metrics.every": 10 if self.later_rounds else settings["federation.rounds"],
            **({"attack.name": self.attack} if self.attack else {}),
        }

    def list_changes(self) -> list[str]:
        return [*tasks.TASKS[self.task].changes, *self.changes]

    @property
    def key(self) -> str:
        return json.dumps([self.make_settings(), self.list_changes()], sort_keys=True)


def _get_samples(node: LearnerNode) -> tuple[Tensor, Tensor]:
    batches = node.learner.batches
    assert isinstance(batches, TensorBatches)
    return batches.x, batches.y


def _set_samples(node: LearnerNode, x: Tensor, y: Tensor) -> None:
    batches = node.learner.batches
    assert isinstance(batches, TensorBatches)
    node.learner.batches = TensorBatches(x, y, batches.size, batches.seed)


def _list_honest_nodes(federation: Federation) -> list[LearnerNode]:
    return [member.node for member in federation.members.values() if not member.byzantine]


def make_class_rare(federation: Federation) -> None:
    """Move all samples of one class to the first two clients."""
    nodes = _list_honest_nodes(federation)
    samples = [_get_samples(node) for node in nodes]
    halves = torch.cat([x[y == RARE_CLASS] for x, y in samples]).chunk(2)
    for index, (node, (x, y)) in enumerate(zip(nodes, samples, strict=True)):
        rare = halves[index] if index < len(halves) else x[:0]
        labels = torch.cat([y[y != RARE_CLASS], y.new_full([len(rare)], RARE_CLASS)])
        _set_samples(node, torch.cat([x[y != RARE_CLASS], rare]), labels)


def remove_class_at_server(federation: Federation) -> None:
    """Remove the samples of one class from the server's data."""
    x, y = _get_samples(server := federation.state.server)
    _set_samples(server, x[y != RARE_CLASS], y[y != RARE_CLASS])
    assert federation._step_loss is not None  # it has a copy of the samples
    federation._step_loss = replace(federation._step_loss, server_loss=SampleLoss(server.learner))


def add_sensor_patterns(federation: Federation) -> None:
    """Add a fixed pattern of its own to all samples of each of the first sites, and to a tenth of the test set."""
    nodes = _list_honest_nodes(federation)
    test_x, test_y = nodes[0].test
    test_x = test_x.clone()
    for site, node in enumerate(nodes[:SENSOR_SITES]):
        x, y = _get_samples(node)
        pattern = SENSOR_NOISE * torch.randn(x.shape[1:], generator=torch.Generator().manual_seed(site))
        _set_samples(node, x + pattern, y)
        test_x[site::10] += pattern
    for node in nodes:
        node.test = test_x, test_y


def stack_clients(federation: Federation) -> None:
    """Train the honest clients of the small CNN at once, and compute the server's loss by the same products."""
    nodes = _list_honest_nodes(federation)
    together: Any = stacked_cnn.StackedUpdates([node.learner for node in nodes])
    for node in nodes:
        node.together = together
    if federation._step_loss is not None:
        x, y = _get_samples(federation.state.server)
        server_loss = partial(stacked_cnn.compute_loss, stacked_cnn.cut_patches(x[None]), y)
        federation._step_loss = replace(federation._step_loss, server_loss=server_loss)


CHANGES: dict[str, Callable[[Federation], None]] = {
    "rare": make_class_rare,
    "server lacks class": remove_class_at_server,
    "sensors": add_sensor_patterns,
    "stacked": stack_clients,
}
"""Changes of the nodes that no key of a configuration makes."""


def build_run(run: Run) -> tuple[Federation, Config]:
    """Return the federation of a run, and its configuration. For each rule the clients have the same samples."""
    x, y, test_x, test_y = getattr(tasks, tasks.TASKS[run.task].data)()
    settings = run.make_settings() | {"data.server_share": SERVER_SAMPLES / len(y), "metrics.audit": False}
    sections: dict[str, Any] = {}
    for key, value in settings.items():
        set_key(sections, key, value, "run")
    config = parse_config(sections, "run")
    federation = build_federation(config, "star")
    for name in run.list_changes():
        CHANGES[name](federation)
    if not run.attack:
        aim = parse_attack("backdoor", own=True).aim(test_x, test_y, float(x.max()))
        for node in _list_honest_nodes(federation):
            node.aim = aim
    return federation, config


def train(run: Run) -> Metrics:
    """Train a run, and return its last metrics."""
    torch.set_num_threads(1)
    torch.backends.mkldnn.enabled = False  # type: ignore[assignment]  # it is slower on such small images
    logging.disable(logging.WARNING)
    start_s = time.process_time()
    search_briefly = partial(candidates.search_maximum, evaluations=EVALUATIONS)
    with (
        patch.object(candidates, "search_maximum", search_briefly),  # for attacks without the parameter `evaluations`
        patch.object(loss_selection, "fork_global_rngs", nullcontext),  # it is slow, and no loss here is random
    ):
        return asyncio.run(_record_metrics(*build_run(run))) | {"seconds": time.process_time() - start_s}


async def _record_metrics(federation: Federation, config: Config) -> Metrics:
    """Return the last metrics, the trigger's success by round, and without attackers the share of dropped updates."""
    metrics = Metrics()
    async with federation:
        async for report in run_rounds(federation, config):
            metrics |= report.metrics
            if "attack_success" in report.metrics:
                metrics[f"attack_success/{report.round + 1}"] = report.metrics["attack_success"]
        counts = federation._lifecycle.get_aggregator_states()[SERVER].get("drop_counts")  # a report lacks them
    if counts is not None and not config.nodes.byzantine:
        updates = config.federation.rounds * round(config.federation.fraction * config.nodes.count)
        metrics["dropped"] = sum(map(float, counts.values())) / updates
    return metrics


def read_results(file: Path) -> dict[str, Metrics]:
    """Return the metrics of finished runs by their keys."""
    return dict(map(json.loads, file.read_text(encoding="utf-8").splitlines())) if file.exists() else {}


def train_missing(runs: Sequence[Run], file: Path, jobs: int) -> Iterator[tuple[Run, Metrics]]:
    """Train the runs that the file lacks, case by case. Each is added to the file and yielded."""
    finished = read_results(file)
    missing = sorted({run.key: run for run in runs if run.key not in finished}.values(), key=lambda run: run.case)
    file.parent.mkdir(parents=True, exist_ok=True)
    pool = ProcessPoolExecutor(jobs, get_context("spawn"))
    try:
        for run, metrics in zip(missing, (pool.map if jobs > 1 else map)(train, missing), strict=True):
            with file.open("a", encoding="utf-8") as lines:
                print(json.dumps([run.key, metrics]), file=lines)
            yield run, metrics
    finally:
        pool.shutdown(cancel_futures=True)
