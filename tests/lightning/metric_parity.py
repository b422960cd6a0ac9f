"""Run by three ranks: the metrics of the catalog with plain DDP, with "auto", and with an excluded rank.

`python -m tests.lightning.ranks 3 tests.lightning.metric_parity FILE [NAME ...]`
"""

import json
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import lightning.pytorch as pl
import torch
import torchmetrics as tm
from lightning.pytorch.demos.boring_classes import BoringModel
from lightning_utilities.core.apply_func import apply_to_collection

from byzflow_lightning import RobustDDP
from tests.lightning.metric_catalog import CATALOG, draw_batch
from tests.lightning.rank_training import fit_on_ranks, get_rank
from tests.lightning.ranks import silence_logs

BATCHES = 2
VALIDATIONS = 3  # the sanity check, and two epochs
EXCLUDED_RANK = 2
NAMES_PER_FIT = 3  # Lightning's time grows with the square of the logged names
USES = [  # each pair of values
    ("alone", "forward", "object"),
    ("alone", "update", "value"),
    ("alone", "merge_state", "object"),
    ("collection", "forward", "value"),
    ("collection", "update", "object"),
    ("collection", "merge_state", "value"),
]


class Case(NamedTuple):
    name: str
    holder: str
    method: str
    logged: str

    def make_metric(self):
        make = CATALOG[self.name][0]
        return make() if self.holder == "alone" else tm.MetricCollection({"a": make(), "b": make()})

    def add_batch(self, metric, *place):
        batch = draw_batch(self.name, *place)
        if self.method == "forward":
            metric(*batch)
        elif self.method == "update":
            metric.update(*batch)
        else:
            for member in list_members(metric):
                part = CATALOG[self.name][0]()
                part.update(*batch)
                member.merge_state(part)

    def __str__(self):
        return "/".join(self)


def list_members(metric):
    return list(metric.values(copy_state=False)) if isinstance(metric, tm.MetricCollection) else [metric]


def list_numbers(result):
    numbers = []
    apply_to_collection(result, torch.Tensor, lambda tensor: numbers.extend(tensor.double().flatten().tolist()))
    return numbers


def compute_in_one_process(case, ranks, validations=VALIDATIONS):
    """Return the result of each validation, for the samples of these ranks."""
    metric = case.make_metric()
    results = []
    with mock.patch("torch.distributed.is_initialized", return_value=False):
        for validation in range(validations):
            for rank in ranks:
                for index in range(BATCHES):
                    case.add_batch(metric, validation, rank, index)
            results.append(metric.compute())
            metric.reset()
    return results


def list_cases(names):
    """Return the uses that torchmetrics supports. Lightning logs only a metric with a scalar result as an object."""
    cases = []
    for name in names:
        is_scalar = False
        for use in USES:
            case = Case(name, *use)
            try:
                (result,) = compute_in_one_process(case, [0], 1)
            except Exception:
                if (case.holder, case.method) == ("alone", "update"):
                    raise
                continue
            if case.holder == "alone":
                is_scalar = isinstance(result, torch.Tensor) and result.ndim == 0
            is_loggable = is_scalar and isinstance(CATALOG[name][0](), tm.Metric)
            cases.append(case if is_loggable else case._replace(logged="value"))
    return cases


class Monitor(pl.Callback):
    def __init__(self, name):
        self.monitor = name


class Evaluator(BoringModel):
    def __init__(self, cases):
        super().__init__()
        self.cases = cases
        self.metrics = torch.nn.ModuleList(case.make_metric() for case in cases)
        self.results = {str(case): [] for case in cases}
        self.logged = {str(case): [] for case in cases}
        self.validation = 0

    def validation_step(self, batch, index):
        for case, metric in zip(self.cases, self.metrics, strict=True):
            case.add_batch(metric, self.validation, get_rank(), index)
            if case.logged == "object":
                self.log(str(case), list_members(metric)[-1], batch_size=1)

    def on_validation_epoch_end(self):
        for case, metric in zip(self.cases, self.metrics, strict=True):
            numbers = list_numbers(metric.compute())
            self.results[str(case)].append(numbers)
            if case.logged == "value":
                self.log(str(case), numbers[-1], sync_dist=True)

    def on_validation_end(self):
        for case, metric in zip(self.cases, self.metrics, strict=True):
            self.logged[str(case)].append(float(self.trainer.callback_metrics[str(case)]))
            metric.reset()
        self.validation += 1


def evaluate_cases(cases, *callbacks):
    module = Evaluator(cases)
    monitors = [Monitor(str(case)) for case in cases if case.holder == "alone"]
    options = {"max_epochs": VALIDATIONS - 1, "limit_train_batches": 1, "limit_val_batches": BATCHES}
    fit_on_ranks(module, {}, options, *callbacks, *monitors)
    return {name: {"results": module.results[name], "logged": module.logged[name]} for name in module.results}


def compare_runs(names):
    """Return the figures of each run, by case."""
    cases = list_cases(names)
    updated = [case for case in cases if case.method == "update"]
    runs = {
        "plain": evaluate_cases(cases),
        "auto": evaluate_cases(cases, RobustDDP("auto", f=1)),
        "excluded": evaluate_cases(updated, RobustDDP("auto", f=1, exclude_ranks=[EXCLUDED_RANK])),
        "healthy": {},
    }
    if get_rank() == 0:
        for case in updated:
            results = compute_in_one_process(case, range(EXCLUDED_RANK))
            runs["healthy"][str(case)] = list(map(list_numbers, results))
    return runs


def main(arguments):
    silence_logs()
    file, *names = arguments
    names = names or list(CATALOG)
    report = {}
    for start in range(0, len(names), NAMES_PER_FIT):
        for run, figures in compare_runs(names[start : start + NAMES_PER_FIT]).items():
            report.setdefault(run, {}).update(figures)
    if get_rank() == 0:
        Path(file).write_text(json.dumps(report))
