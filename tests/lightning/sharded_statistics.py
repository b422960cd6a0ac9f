"""Large running statistics, which the ranks shard, beside the same ones with trust="gather"."""

import copy
import json
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import torch
from torch import nn

from byzflow_lightning import RobustReducer
from byzflow_lightning.reducer import messages, rendezvous
from byzflow_lightning.reducer.buffers import flat_parts, gathered_buffers
from byzflow_lightning.reducer.buffers.statistics_mean import StatisticsMean
from tests.lightning.rank_training import disable_local_links, get_rank, get_world_size, is_equal_on_all_ranks
from tests.lightning.ranks import silence_logs

WIDTHS = (17_001, 50, 3_000)  # the first layer's buffers exceed 64 KiB
STEPS = 14


class Norms(nn.Module):
    """Its inputs have rare features, so that the history of the statistics matters."""

    def __init__(self, dtype=torch.float32):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(()))
        self.norms = nn.ModuleList(nn.BatchNorm1d(width, affine=False, dtype=dtype) for width in WIDTHS)

    def forward(self, step, fault):
        torch.manual_seed(100 * step + get_rank())
        for norm in self.norms:
            inputs = torch.randn(2, norm.num_features) * (1 + 9 * (torch.rand(norm.num_features) < 0.1))
            norm(fault(inputs, step).to(norm.running_mean.dtype))
        return self.weight.square()


def keep_inputs(inputs, step):
    return inputs


def corrupt_last_rank(factor, steps):
    return lambda inputs, step: inputs * factor if step in steps and get_rank() == get_world_size() - 1 else inputs


def train(reducer, module, steps=range(STEPS), fault=keep_inputs, before_step=None):
    model = nn.parallel.DistributedDataParallel(module)
    reducer.attach(model)
    for step in steps:
        if before_step is not None:
            before_step(module, step)
        model(step, fault).backward()
        model.zero_grad()
    for agreement in reducer.buffer_agreements:  # with f = 0, the next forward pass would do that
        agreement.prepare_saving()
    return torch.cat([buffer.float().flatten() for buffer in module.buffers()])


def freeze_in_turns(module, step):
    module.train()
    module.norms[step // 2 % len(WIDTHS)].eval()


def compare_with_gather(aggregator="auto", f=1, dtype=torch.float32, options=None, **training):
    """Return the largest relative difference, and whether the ranks agree."""
    sharded, gathered = (
        train(RobustReducer(aggregator, f, trust=trust, **options or {}), Norms(dtype), **training)
        for trust in ("shard", "gather")
    )
    return [float(((sharded - gathered).abs() / (1 + gathered.abs())).max()), is_equal_on_all_ranks(sharded)]


def compare_resumed():
    """Return the largest difference that a stop makes, with the state of rank 0."""
    whole = train(RobustReducer("auto", 1), Norms())
    first = RobustReducer("auto", 1)
    module = Norms()
    train(first, module, range(STEPS - 2))
    states = [first.state_dict()]
    torch.distributed.broadcast_object_list(states, 0)
    second = RobustReducer("auto", 1)
    second.load_state_dict(states[0])
    return float((train(second, copy.deepcopy(module), range(STEPS - 2, STEPS)) - whole).abs().max())


def save_on_first_rank_alone():
    reducer = RobustReducer("auto", 1)
    states = []

    def save(module, step):
        if step == 3 and get_rank() == 0:
            with mock.patch.object(rendezvous, "TIMEOUT_S", 0):
                states.append(reducer.state_dict())

    statistics = train(reducer, Norms(), range(5), before_step=save)
    return [len(states), is_equal_on_all_ranks(statistics)]


def train_beside_wrong_owner(options, spoil):
    """Return the largest change that the last rank's wrong arithmetic makes."""
    average = StatisticsMean.average_rows
    fault = mock.patch.object(StatisticsMean, "average_rows", lambda *arguments: spoil(average(*arguments)))
    expected = train(RobustReducer("auto", 1, **options), Norms(), range(3))
    with fault if get_rank() == get_world_size() - 1 else nullcontext():
        return float((train(RobustReducer("auto", 1, **options), Norms(), range(3)) - expected).abs().max())


def measure_last_step(aggregator, f):
    """Return the calls for the buffers after a backward pass, and a step's bytes as a multiple of the buffers'."""
    n = get_world_size()
    sizes = []

    def record(function, copies):
        def send(data, *arguments):
            sizes.append(data.nbytes * copies)
            return function(data, *arguments)

        return send

    def start_step(module, step):
        sizes.clear()

    with (
        mock.patch.object(messages, "transpose_on_host", record(messages.transpose_on_host, (n - 1) / n)),
        mock.patch.object(messages, "gather_on_host", record(messages.gather_on_host, n - 1)),
        mock.patch.object(flat_parts, "gather_on_host", record(flat_parts.gather_on_host, n - 1)),
        mock.patch.object(gathered_buffers, "gather_on_host", record(gathered_buffers.gather_on_host, n - 1)),
    ):
        statistics = train(RobustReducer(aggregator, f), Norms(), range(4), before_step=start_step)
    return [len(sizes) - 1, sum(sizes) / statistics.nbytes]  # one call precedes the forward pass


def main(arguments):
    silence_logs()
    excluded = {"exclude_ranks": [get_world_size() - 1]}
    comparisons = {
        "healthy": compare_with_gather(),
        "median": compare_with_gather("median", steps=range(4)),
        "mean": compare_with_gather("mean", 0, steps=range(4), fault=corrupt_last_rank(torch.nan, [2])),
        "bfloat16": compare_with_gather(dtype=torch.bfloat16, steps=range(4)),
        "NaN": compare_with_gather(fault=corrupt_last_rank(torch.nan, [4, 5, 9])),
        "huge": compare_with_gather(fault=corrupt_last_rank(1e6, range(STEPS))),
        "frozen": compare_with_gather(before_step=freeze_in_turns),
        "excluded": compare_with_gather(options=excluded, steps=range(4)),
    }
    with disable_local_links():
        comparisons["between machines"] = compare_with_gather(steps=range(4))
    report = {
        "comparisons": comparisons,
        "resumed": compare_resumed(),
        "saved alone": save_on_first_rank_alone(),
        "excluded owner": train_beside_wrong_owner(excluded, torch.neg),
        "owner with NaN": train_beside_wrong_owner({}, lambda mean: mean * torch.nan),
        "traffic": {"auto": measure_last_step("auto", 1), "mean": measure_last_step("mean", 0)},
    }
    if get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(report))
