"""False alarms of `RankWatch` in long trainings, and how soon it names a rank that computes wrong.

    python -m benchmarks.rank_watch                       # 10 trainings of 2,000 comparisons, then the faults
    python -m benchmarks.rank_watch --comparisons 200 --ranks 4

One process computes the gradients of all ranks, and shows them to the same comparison as `RankWatch` does. It compares
in each step. `RankWatch` compares in each tenth one by default, so one comparison here is ten steps there.
"""

from __future__ import annotations

import argparse
import sysconfig
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap
from torch.nn import functional

from byzflow_lightning.watch.outliers import Comparison
from byzflow_lightning.watch.rank_watch import sample_coordinates

CONTEXT = 8  # bytes of text from which a network tells the next one
TRAININGS = (("digits", "shuffled", 3), ("digits", "labels", 3), ("text", "shuffled", 2), ("text", "in order", 2))
"""Data, how the ranks share them, and the number of seeds."""
LIMIT = 320  # comparisons in which a fault may be found
LATER, WHEN = 1000, ("at the start", "later")  # steps before the faults begin for the second time
Samples = tuple[Tensor, Tensor]


def digits() -> Samples:
    """Return handwritten digits, which a network soon knows by heart."""
    data = load_digits()
    return torch.tensor(data.data / 16, dtype=torch.float32), torch.tensor(data.target)


def text() -> Samples:
    """Return pieces of Python's standard library, and the byte after each, in the order of its files."""
    files = sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))
    whole = torch.frombuffer(bytearray(b"".join(each.read_bytes() for each in files)[:1_000_000]), dtype=torch.uint8)
    pieces = whole.unfold(0, CONTEXT + 1, CONTEXT + 1).long()
    return pieces[:, :-1], pieces[:, -1]


def dealt(labels: Tensor, ranks: int, how: str, draw: np.random.Generator) -> list[Tensor]:
    """Return the samples of each rank: shuffled, unequal by label, or in their order."""
    if how == "labels":  # a Dirichlet split with alpha 0.5
        shares = draw.dirichlet([0.5] * ranks, int(labels.max()) + 1)
        owner = torch.tensor([draw.choice(ranks, p=shares[label]) for label in labels.tolist()])
        return [(owner == rank).nonzero().flatten() for rank in range(ranks)]
    order = torch.arange(len(labels)) if how == "in order" else torch.from_numpy(draw.permutation(len(labels)))
    return list(order.tensor_split(ranks))


def network(data: Samples) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Return a network for the data with its optimizer."""
    if data[0].is_floating_point():
        model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
        return model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    inner = [nn.Linear(32 * CONTEXT, 128), nn.LayerNorm(128), nn.GELU()]
    model = nn.Sequential(nn.Embedding(256, 32), nn.Flatten(), *inner, nn.Linear(128, 256))
    return model, torch.optim.AdamW(model.parameters(), lr=2e-3)


def gradients(data: Samples, how: str, ranks: int, seed: int) -> Iterator[list[Tensor]]:
    """Yield the gradients of all ranks, (ranks, d) for each parameter, and train with their mean."""
    torch.manual_seed(seed)
    draw, (model, optimizer) = np.random.default_rng(seed), network(data)
    own = dealt(data[1], ranks, how, draw)
    names = [name for name, _ in model.named_parameters()]

    def loss(values: dict[str, Tensor], x: Tensor, y: Tensor) -> Tensor:
        return functional.cross_entropy(functional_call(model, values, x), y)

    of_all = vmap(grad(loss), in_dims=(None, 0, 0))
    while True:
        picked = torch.stack([each[torch.from_numpy(draw.integers(len(each), size=8))] for each in own])
        found = of_all({name: p.detach() for name, p in model.named_parameters()}, data[0][picked], data[1][picked])
        yield [found[name].flatten(1) for name in names]
        for name, p in model.named_parameters():
            p.grad = found[name].mean(0)
        optimizer.step()


def show(comparison: Comparison, rows: list[Tensor], number: int) -> None:
    """Show the ranks' gradients to a comparison, as `RankWatch` does."""
    parts = [torch.stack([sample_coordinates(row, number) for row in part]) for part in rows]
    comparison.add_norms(rows[0].norm(dim=1)[None])
    comparison.add_samples(torch.cat(parts, 1), [part.shape[1] for part in parts])


def noise(g: Tensor, length: float) -> Tensor:
    """Return noise so many times as long as the gradient."""
    return torch.randn_like(g) * g.norm() / g.numel() ** 0.5 * length


FAULTS: dict[str, Callable[[Tensor], Tensor]] = {
    "NaN": lambda g: g * torch.nan,
    "zero": lambda g: g * 0,
    "3 times as large": lambda g: g * 3,
    "1,000 times as large": lambda g: g * 1000,
    "noise, 3 times as long as the gradient": lambda g: g + noise(g, 3),
    "noise instead of the gradient": lambda g: noise(g, 1),
    "the sign flipped": lambda g: -g,
    "noise as long as the gradient": lambda g: g + noise(g, 1),
    "noise of a tenth": lambda g: g + noise(g, 0.1),
}


def named_after(training: Iterator[list[Tensor]], ranks: int, limit: int) -> list[str]:
    """Return for each fault of rank 0 the number of comparisons until it is named, from now on."""
    watches = {name: Comparison(ranks) for name in FAULTS}
    found: dict[str, str] = {}
    for number in range(limit):
        rows = next(training)
        for name, comparison in watches.items():
            if name not in found:
                show(comparison, [torch.cat([FAULTS[name](part[:1]), part[1:]]) for part in rows], number)
                if comparison.suspects:
                    found[name] = str(number + 1) if set(comparison.suspects) == {0} else "another rank"
    return [found.get(name, "not found") for name in FAULTS]


def main() -> None:
    """Print the false alarms of each training, and a table of faults."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--comparisons", type=int, default=2000, help="of each training")
    parser.add_argument("--ranks", type=int, default=8)
    given = parser.parse_args()
    torch.set_num_threads(1)
    sources = {"digits": digits(), "text": text()}
    print(f"| data | {given.ranks} ranks | seed | named in {given.comparisons} comparisons without a fault |")
    print("|---|---|---:|---|")
    for name, how, seeds in TRAININGS:
        for seed in range(seeds):
            comparison, steps = Comparison(given.ranks), gradients(sources[name], how, given.ranks, seed)
            for number in range(given.comparisons):
                show(comparison, next(steps), number)
            print(f"| {name} | {how} | {seed} | {comparison.suspects or 'nobody'} |", flush=True)
    columns = []
    for name in sources:
        steps = gradients(sources[name], "shuffled", given.ranks, 10)
        columns.append(named_after(steps, given.ranks, LIMIT))
        for _ in range(LATER):
            next(steps)
        columns.append(named_after(steps, given.ranks, LIMIT))
    heads = [f"{name}, {when}" for name in sources for when in WHEN]
    print(f"\n| fault of one rank, named after so many comparisons | {' | '.join(heads)} |")
    print("|---|" + "---:|" * len(columns))
    for fault, *found in zip(FAULTS, *columns, strict=True):
        print(f"| {fault} | {' | '.join(found)} |")


if __name__ == "__main__":
    main()
