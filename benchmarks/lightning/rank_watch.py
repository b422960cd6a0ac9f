"""False alarms in long healthy trainings, and how soon the log names a faulty rank.

    python -m benchmarks.lightning.rank_watch  # 10 trainings of 600 steps, then the faults with 4 seeds
    python -m benchmarks.lightning.rank_watch --steps 100 --seeds 1

One process computes the gradients of all ranks of a small GPT. It shows them to the same tests as `RankWatch()` does,
and as `RobustReducer` does with each of two aggregators. The training takes the plain mean. Faults of
the hardware are added to copies of the gradients, so that one training serves all of them.
"""

import argparse
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice

import numpy as np
import torch
from torch import Tensor

from benchmarks.lightning import small_gpt
from byzflow.aggregation.participation import aggregate_round, resolve_aggregator
from byzflow.engine.passes.sketch import Placement, Sketch, place_rows
from byzflow_lightning.reducer.faults import reduction_monitor
from byzflow_lightning.reducer.faults.rank_statistics import (
    Finding,
    RankStatistics,
    choose_sketch_stride,
    choose_sketch_width,
    fold_sketch,
)
from byzflow_lightning.reducer.step_audit import StepAudit
from byzflow_lightning.watch import exchanges, rank_watch
from byzflow_lightning.watch.outliers import Comparison

FIRST_FAULTY_STEP, MAX_DELAY, SCHEDULE_STEPS = 30, 30, 300
SETTINGS = ((4, False), (4, True), (8, False), (8, True))  # ranks, and whether their batches are unequal
LAYER_SIZES = [p.numel() for p in small_gpt.SmallGPT().parameters()]
Observer = Callable[[Tensor], list[Finding]]
"""Takes the gradients of one step, (ranks, d), and returns what the log would report."""


def make_watch(n: int, every: int = 10) -> Observer:
    statistics, comparison, width, passes = RankStatistics(n), Comparison(n), choose_sketch_width(n), 0

    def observe(gradients: Tensor) -> list[Finding]:
        nonlocal passes
        layers, stride = gradients.split(LAYER_SIZES, 1), choose_sketch_stride(gradients.shape[1], width)
        sketch = fold_sketch(torch.cat([layer[:, ::stride] for layer in layers], 1), width) * bool(passes)
        sample = partial(rank_watch.sample_coordinates, pass_number=passes)
        samples = [torch.stack(list(map(sample, layer))) for layer in layers if passes % every == 0]
        rows = torch.cat([gradients.norm(dim=1)[:, None], torch.ones(n, 1), torch.zeros(n, 1), sketch, *samples], 1)
        passes += 1
        return exchanges.find_faults(statistics, comparison, rows, [part.shape[1] for part in samples], False)

    return observe


def make_reducer(aggregator: str, n: int) -> Observer:
    operator, statistics = resolve_aggregator(aggregator, 1), RankStatistics(n)
    evidence = [reduction_monitor.AggregationEvidence(n, choose_sketch_width(n), rank) for rank in range(n)]

    def observe(gradients: Tensor) -> list[Finding]:
        result = aggregate_round(operator, gradients, f=1)
        start = 0
        for own, shard in zip(evidence, gradients.chunk(n, 1), strict=True):
            placement = Placement((), tuple(LAYER_SIZES), ((start, shard.shape[1]),))
            own.add_aggregation(Sketch(place_rows(shard, placement)), result, is_shard=True)
            start += shard.shape[1]
        distances, parts = zip(*(own.pop_step() for own in evidence), strict=True)
        table = reduction_monitor.join_evidence(distances[0], torch.stack(parts))
        findings = statistics.add_nonfinite(np.isin(np.arange(n), result.rejected), is_scaled=False)
        return findings + reduction_monitor.find_faults(statistics, StepAudit.of(result, 0.0), table)

    return observe


TOOLS: dict[str, Callable[[int], Observer]] = {
    "`RankWatch()`": make_watch,
    "`accidents`": partial(make_reducer, "accidents"),
    "`arc \\| caf`": partial(make_reducer, "arc | caf"),
}


def train(n: int, unequal: bool, seed: int, steps: int, last_text: small_gpt.Text = "code") -> Iterator[Tensor]:
    """Yield the gradients of all ranks, (n, d). The last rank reads `last_text` from FIRST_FAULTY_STEP on."""
    model = small_gpt.SmallGPT(seed)
    optimizer, schedule = small_gpt.make_optimizer(model, steps)
    loaders = [small_gpt.draw_batches(seed, rank, unequal=unequal) for rank in range(n)]
    for step in range(steps):
        if step == FIRST_FAULTY_STEP and last_text != "code":
            loaders[-1] = small_gpt.draw_batches(seed, n - 1, last_text, unequal=unequal)
        gradients = small_gpt.compute_rank_gradients(model, [next(loader) for loader in loaders])
        yield gradients
        small_gpt.set_gradient(model, gradients.mean(0))
        torch.nn.utils.clip_grad_norm_(model.parameters(), small_gpt.MAX_GRAD_NORM)
        optimizer.step()
        schedule.step()


def flip_exponent_bits(gradient: Tensor, count: int = 5) -> Tensor:
    """Return a float32 gradient with the highest bit of the exponent flipped in some coordinates."""
    bits = gradient.flatten().clone().view(torch.int32)
    bits[torch.randint(len(bits), (count,))] ^= 1 << 30
    return bits.view(torch.float32).view_as(gradient)


def draw_noise(gradient: Tensor, length: float) -> Tensor:
    """Return noise so many times as long as the gradient."""
    noise: Tensor = torch.randn_like(gradient) * gradient.norm() / gradient.numel() ** 0.5 * length
    return noise


FAULTS: dict[str, Callable[[Tensor], Tensor]] = {
    "NaN": lambda g: g * torch.nan,
    "five flipped exponent bits": flip_exponent_bits,
    "garbage, 30 times as long as the gradient": partial(draw_noise, length=30),
    "garbage, 4 times as long": partial(draw_noise, length=4),
    "garbage of the same length": partial(draw_noise, length=1),
    "the sign flipped": torch.neg,
}
TEXTS: dict[str, small_gpt.Text] = {"a corrupt shard (random bytes)": "random"}


def measure_delay(observe: Observer, steps: list[Tensor], fault: Callable[[Tensor], Tensor]) -> tuple[int | None, int]:
    """Return the faulty steps until the last rank is named, or None; and how often another rank was named."""
    false_alarms = 0
    for step, gradients in enumerate(steps):
        is_faulty = step >= FIRST_FAULTY_STEP
        rows = torch.cat([gradients[:-1], fault(gradients[-1])[None]]) if is_faulty else gradients
        named = {finding.rank for finding in observe(rows)}
        false_alarms += len(named - {len(rows) - 1} if is_faulty else named)
        if is_faulty and len(rows) - 1 in named:
            return step - FIRST_FAULTY_STEP + 1, false_alarms
    return None, false_alarms


def format_delays(delays: list[int | None]) -> str:
    named = sorted(delay for delay in delays if delay is not None)
    if not named:
        return "never"
    span = str(named[0]) if named[0] == named[-1] else f"{named[0]} to {named[-1]}"
    return span if len(named) == len(delays) else f"{span}, in {len(named)} of {len(delays)} runs"


def print_false_alarms(trainings: int, steps: int) -> None:
    print(
        f"| ranks | batches | reports in {steps} healthy steps: {' | '.join(TOOLS)} |\n|---|---|{'---:|' * len(TOOLS)}"
    )
    for seed in range(trainings):
        n, unequal = SETTINGS[seed % len(SETTINGS)]
        observers, counts = [make(n) for make in TOOLS.values()], np.zeros(len(TOOLS), dtype=int)
        for gradients in train(n, unequal, 100 + seed, steps):
            counts += [len(observe(gradients)) for observe in observers]
        print(f"| {n} | {'unequal' if unequal else 'equal'} | {' | '.join(map(str, counts))} |", flush=True)


def print_delays(seeds: int) -> None:
    delays: dict[str, dict[str, list[int | None]]] = {name: {tool: [] for tool in TOOLS} for name in (*FAULTS, *TEXTS)}
    false_alarms = 0
    for seed in range(seeds):
        torch.manual_seed(seed)
        for n, unequal in SETTINGS:
            run = partial(train, n, unequal, seed, SCHEDULE_STEPS)
            healthy = list(islice(run(), FIRST_FAULTY_STEP + MAX_DELAY))
            for name, by_tool in delays.items():
                steps = list(islice(run(TEXTS[name]), len(healthy))) if name in TEXTS else healthy
                for tool, make in TOOLS.items():
                    delay, count = measure_delay(make(n), steps, FAULTS.get(name, torch.clone))
                    by_tool[tool].append(delay)
                    false_alarms += count
    print(f"\n| fault of one rank, named in its n-th step | {' | '.join(TOOLS)} |\n|---|{'---|' * len(TOOLS)}")
    for name, by_tool in delays.items():
        print(f"| {name} | {' | '.join(map(format_delays, by_tool.values()))} |")
    print(f"\nA run ends after {MAX_DELAY} faulty steps. Reports of a healthy rank in these runs: {false_alarms}")


def main() -> None:
    """Print the false alarms of each training, and a table of faults."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trainings", type=int, default=10, help="number of healthy trainings")
    parser.add_argument("--steps", type=int, default=600, help="steps of each healthy training")
    parser.add_argument("--seeds", type=int, default=4, help="seeds of each fault, number of ranks and kind of batches")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    print_false_alarms(arguments.trainings, arguments.steps)
    print_delays(arguments.seeds)


if __name__ == "__main__":
    main()
