"""The part of the clients' own evaluations that an audit keeps. Its size is bounded by that of the training."""

from collections import defaultdict
from collections.abc import Collection, Mapping
from statistics import median

from byzflow.verdicts.evaluations import EXAMPLES, LOSS_NAME, SCORE_NAME, Evaluation, is_comparable
from byzflow_flower.audit.round_audit import RoundAudit

MAX_COLUMNS = 4
MAX_COLUMNS_OF_FEW = 13  # up to MIN_KEPT_CLIENTS
MIN_KEPT_CLIENTS = 20
Reports = Mapping[int, Mapping[str, float]]


def compute_medians(reports: Reports, far_metrics: Collection[str] = ()) -> dict[str, float]:
    """Return the medians of a few metrics that most clients send, scores and losses first, and of a few far ones."""
    columns = defaultdict[str, list[float]](list)
    for metrics in reports.values():
        for name, value in metrics.items():
            columns[name].append(value)
    common = [name for name, values in columns.items() if 2 * len(values) > len(reports)]
    common.sort(key=_rank_metric)
    count = MAX_COLUMNS if len(reports) > MIN_KEPT_CLIENTS else MAX_COLUMNS_OF_FEW
    far = [name for name in common[count:] if name in far_metrics]
    return {name: median(columns[name]) for name in common[:count] + far[:MAX_COLUMNS]}


def _rank_metric(name: str) -> tuple[bool, bool, bool, int, str]:
    """Short names come first, since those of single classes are longer."""
    is_known = LOSS_NAME.search(name) or SCORE_NAME.search(name)
    return name != EXAMPLES, not is_comparable(name), not is_known, len(name), name


def read_test_losses(evaluation: RoundAudit) -> dict[int, float]:
    """Return each client's value of the first loss that most report. A Dice loss depends on the classes, so is none."""
    losses = (name for name in evaluation.self_reported_medians if LOSS_NAME.search(name) and is_comparable(name))
    name = next(losses, "")
    return {node: metrics[name] for node, metrics in evaluation.self_reported.items() if name in metrics}


def select_reports(
    reports: Reports, medians: Mapping[str, float], training: RoundAudit, kept: dict[int, Evaluation], far: set[int]
) -> Reports:
    """Return the reports to write, and put them into `kept`.

    If they are too many, the nodes that stand out or stood out come first, and the others take turns.
    `far` are those with a score far from the others'.
    """
    latest = {}
    for node, metrics in reports.items():
        short = {name: float(f"{metrics[name]:.5g}") for name in medians if name in metrics}
        latest[node] = Evaluation(training.server_round, short, medians)
    named = {*(training.suspects or ()), *training.unusual, *far}

    def rank_node(node: int) -> tuple[bool, int]:
        earlier = kept.get(node, Evaluation(0, {}, {}))
        stands_out = node in named or any(report.is_far_worse({}) for report in (latest[node], earlier))
        return not stands_out, earlier.round

    chosen = sorted(latest, key=rank_node)[: max(MIN_KEPT_CLIENTS, len(training.distances))]
    kept.update({node: latest[node] for node in chosen})
    return {node: latest[node].metrics for node in sorted(chosen)}
