"""Rare samples blame no rank, and give a warning. `test_faults` has the warning on real ranks."""

import json
import sys
from itertools import cycle, islice

import numpy as np
import pytest
import torch
from sklearn.datasets import load_digits
from torch import nn

from benchmarks.lightning import rare_signals, small_gpt
from byzflow.aggregation.participation import aggregate_round, resolve_aggregator
from byzflow_lightning import RobustReducer
from byzflow_lightning.reducer.faults import reduction_monitor
from byzflow_lightning.reducer.faults.rank_statistics import RankStatistics
from byzflow_lightning.reducer.faults.reduction_monitor import CutHistory
from byzflow_lightning.reducer.step_audit import StepAudit, count_memory_steps, create_record
from byzflow_lightning.watch import exchanges
from byzflow_lightning.watch.outliers import Comparison
from tests.tiers import weekly_case, weekly_except

WITH_MOMENTUM = "momentum(beta=0.95) | nnm | caf"
TASKS = [task for tasks in rare_signals.TASKS.values() for task in tasks]


class SuspectCollector:
    """Shows simulated ranks to the statistics of `RobustReducer` and of `RankWatch`."""

    def __init__(self, n, rule):
        aggregator = resolve_aggregator(rule, 1)
        self.reducer, self.record = RankStatistics(n, count_memory_steps(aggregator)), create_record(aggregator)
        self.watch, self.cuts = (RankStatistics(n), Comparison(n)), CutHistory()
        self.named_by_reducer, self.named_by_watch, self.warning = set(), set(), ""

    def __call__(self, gradients, result):
        n, audit = len(gradients), StepAudit.of(result, 0.0)
        table = torch.cat([result.distances[:, None], gradients.double()], 1)
        findings = self.reducer.add_nonfinite(np.isin(np.arange(n), audit.rejected), is_scaled=False)
        findings += reduction_monitor.find_faults(self.reducer, audit, table)
        self.record.add(audit)
        self.named_by_reducer |= {finding.rank for finding in findings} | self.record.suspects(1).keys()
        sizes = [gradients.shape[1]] if self.record.steps % 10 == 1 else []
        parts = [gradients.norm(dim=1)[:, None], torch.ones(n, 1), torch.zeros(n, 1), *[gradients] * (1 + len(sizes))]
        findings = exchanges.find_faults(*self.watch, torch.cat(parts, 1), sizes, has_scale=False)
        self.named_by_watch |= {finding.rank for finding in findings}
        self.warning = self.warning or self.cuts.add_step(table.numpy()[:, 1:], audit)


def train_and_collect_suspects(task, rule, seed, steps, fault=None):
    observer = SuspectCollector(task.ranks, rule)
    rare_signals.train(task, rule, seed, steps, fault, observer)
    return observer


def make_periodic_spike_fault(ratio, period):
    factors = cycle([1] * (period - 1) + [ratio])
    return lambda gradient, _: gradient * next(factors)


@pytest.mark.slow
@pytest.mark.parametrize("rule", [rare_signals.CHAIN, weekly_case("accidents"), weekly_case(WITH_MOMENTUM)], ids=str)
@pytest.mark.parametrize("task", weekly_except(TASKS, TASKS[:1]), ids=str)
def test_no_healthy_rank_is_named(task, rule):
    observer = train_and_collect_suspects(task, rule, 22, 200)
    assert observer.named_by_reducer == observer.named_by_watch == set()


@pytest.mark.slow
@pytest.mark.weekly
def test_a_rank_without_rare_samples_has_no_steady_difference():
    assert not train_and_collect_suspects(TASKS[3], "momentum | nnm | caf", 9, 300).named_by_reducer


@pytest.mark.slow
@pytest.mark.parametrize("rule", [rare_signals.CHAIN, weekly_case(WITH_MOMENTUM)])
@pytest.mark.parametrize("fault", ["scaled", weekly_case("noise"), weekly_case("NaN"), "now and then"])
def test_a_faulty_rank_is_named_among_rare_samples(rule, fault):
    observer = train_and_collect_suspects(
        TASKS[0], rule, 0, 60, rare_signals.FAULTS.get(fault) or make_periodic_spike_fault(1e5, 25)
    )
    assert observer.named_by_reducer == observer.named_by_watch == {0}


@pytest.mark.slow
def test_the_advised_rule_keeps_the_recall_that_the_default_loses():
    task = rare_signals.Task(0.005, 4, "SGD", 0.05, 32)
    plain, default, advised = (rare_signals.train(task, r, 0, 300)[0] for r in ("mean", rare_signals.CHAIN, "auto"))
    assert default < plain - 0.05
    assert advised == pytest.approx(plain, abs=0.01)


@pytest.mark.weekly
@pytest.mark.slow
def test_a_cnn_that_makes_few_mistakes_gives_no_warning():
    torch.manual_seed(1)
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    images, aggregator, cuts = (
        images.float().view(-1, 1, 8, 8) / 16,
        resolve_aggregator(rare_signals.CHAIN, 1),
        CutHistory(),
    )
    model = nn.Sequential(nn.Conv2d(1, 8, 3), nn.ReLU(), nn.Conv2d(8, 16, 3, 2), nn.ReLU(), nn.Flatten())
    model.append(nn.Linear(64, 10))
    optimizer, long_steps = torch.optim.Adam(model.parameters(), 0.01), 0
    for batches in torch.randint(len(images), (800, 4, 32)):
        losses = [nn.functional.cross_entropy(model(images[batch]), labels[batch]) for batch in batches]
        rows = [torch.autograd.grad(loss, list(model.parameters())) for loss in losses]
        gradients = torch.stack([torch.cat([part.flatten() for part in row]) for row in rows])
        result, norms = aggregate_round(aggregator, gradients, f=1), gradients.norm(dim=1).numpy()
        assert not cuts.add_step(gradients.double().numpy(), StepAudit.of(result, 0.0))
        long_steps += norms.max() > 4 * np.median(norms)
        small_gpt.set_gradient(model, result.value)
        optimizer.step()
    assert long_steps > 40


def test_a_rank_that_misses_moderately_rare_samples_has_no_steady_difference():
    statistics, generator = RankStatistics(4), np.random.default_rng(0)
    for step in range(40):
        gradients = 1 + 0.3 * generator.normal(size=(4, 50))
        gradients[1 + step % 3] *= -6
        statistics.add_sizes(np.linalg.norm(gradients, axis=1))
        assert statistics.add_sketches(gradients, np.ones(4, dtype=bool)) == []


@pytest.mark.medium
def test_the_default_warns_of_rare_samples():
    assert '"auto"' in train_and_collect_suspects(TASKS[0], rare_signals.CHAIN, 0, 110).warning


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("ranks", "period", "weight", "warns"),
    [([0, 1, 2], 1, 0.0, True), ([0, 1, 2], 1, 0.2, False), ([0, 1, 2], 50, 0.0, False), ([0, 1], 1, 0.0, False)],
    ids=["cut", "kept", "seldom", "two bad ranks"],
)
def test_the_warning_needs_many_cuts_on_changing_ranks(ranks, period, weight, warns):
    cuts, warnings = CutHistory(), []
    for rank in islice(cycle(ranks), 30):
        for step in range(period):
            sketches = np.where(np.arange(5)[:, None] == rank, 1 if step else 30, np.ones((5, 2)))
            warnings.append(cuts.add_step(sketches, StepAudit(rare_signals.CHAIN, (weight,) * 5)))
    assert any(warnings) == warns


@pytest.mark.parametrize("value", [0.0, 1.0, np.nan, np.inf])
def test_equal_gradients_give_no_warning(value):
    cuts = CutHistory()
    assert not any(
        cuts.add_step(np.full((4, 8), value), StepAudit(rare_signals.CHAIN, (0.0,) * 4, (3,))) for _ in range(30)
    )


def list_spike_findings(n, spikes):
    """Return the steps and ranks of the findings. `spikes` maps a step to a rank and its size; other sizes are 1."""
    statistics, sizes = RankStatistics(n), np.ones((130, n))
    for step, (rank, size) in spikes.items():
        sizes[step, rank] = size
    return [(step, finding.rank) for step, row in enumerate(sizes) for finding in statistics.add_sizes(row)]


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("n", "spikes", "reports"),
    [
        pytest.param(4, {20: (0, 300), 30: (0, 300), 40: (1, 200), 120: (2, 400)}, [], id="first rare samples"),
        pytest.param(4, {20: (0, 300)}, [(99, 0)], id="weak and early"),
        pytest.param(4, {110: (0, 300)}, [(110, 0)], id="weak and late"),
        pytest.param(4, dict.fromkeys([20, 25, 30, 35], (0, 300)), [(35, 0)], id="repeated"),
        pytest.param(4, {20: (0, 1e4), 30: (1, 1e4)}, [(20, 0), (30, 1)], id="strong"),
        pytest.param(8, {105: (0, 300), 110: (1, 300)}, [(105, 0), (110, 1)], id="two of eight"),
        pytest.param(4, dict.fromkeys(range(30, 35), (0, 30)), [(34, 0)], id="five in a row"),
        pytest.param(4, {step: (step % 4 if step < 30 else 0, 30) for step in range(36)}, [], id="a row by chance"),
    ],
)
def test_a_size_is_no_fault_if_other_ranks_have_it_too(n, spikes, reports):
    assert list_spike_findings(n, spikes) == reports


def test_with_momentum_a_rank_must_be_ignored_for_longer():
    reducer, weights, steps = RobustReducer(WITH_MOMENTUM, 1), np.array([0, 1, 1, 1]) / 60, []
    statistics = RankStatistics(4, count_memory_steps(reducer.aggregator))
    for step in range(320):
        statistics.add_nonfinite(np.zeros(4, dtype=bool), is_scaled=False)
        steps += [step for _ in statistics.add_weights(weights, np.ones(4, dtype=bool))]
        reducer.record.add(StepAudit(WITH_MOMENTUM, tuple(weights)))
        assert list(reducer.record.suspects(1)) == ([0] if step >= 199 else [])
    assert steps == [300]


@pytest.mark.medium
def test_the_command_takes_any_rule(tmp_path, monkeypatch, capsys):
    options = ["--seeds", "2", "--steps", "2", "--faults", "NaN", "--json", str(tmp_path / "a.json")]
    monkeypatch.setattr(sys, "argv", ["rare_signals", "momentum | median", *options])
    monkeypatch.setattr(torch, "set_num_threads", lambda _: None)
    rare_signals.main()
    assert r"`momentum \| median`" in capsys.readouterr().out
    cases = {(row["rule"], row["fault"]) for row in json.loads((tmp_path / "a.json").read_text())}
    assert cases == {("mean", ""), ("momentum | median", ""), ("momentum | median", "NaN")}
