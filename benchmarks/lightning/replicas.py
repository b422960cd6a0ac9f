"""Flipped bits, false alarms and the cost of the comparison of replicas, with a small GPT on real ranks.

    python -m benchmarks.lightning.replicas --ranks 4 --trainings 9
    python -m benchmarks.lightning.replicas --ranks 8 --trainings 1

All parts share one start of the ranks, which are forks of this process and talk over gloo.
"""

import argparse
import copy
import hashlib
import json
import logging
import tempfile
import time
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.lightning import small_gpt
from byzflow_lightning import RobustReducer
from byzflow_lightning.reducer.replicas.replica_check import COMPARE_EVERY, ReplicaCheck

FLIPS = (("weight", 0), ("weight", 30), ("exp_avg_sq", 30))  # where, and which bit of a float32
WIDE = 256  # the width of a second model, for the cost alone


class Training:
    """The small GPT on this rank, with AdamW, clipping and `RobustReducer("arc | caf", f=1)`."""

    def __init__(self, seed: int, steps: int, overlap: bool = True) -> None:
        self.model, self.reducer = small_gpt.SmallGPT(seed), RobustReducer("arc | caf", f=1)
        self.ddp = DistributedDataParallel(self.model, gradient_as_bucket_view=True)
        self.reducer.attach(self.ddp, overlap)
        self.optimizer, self.schedule = small_gpt.make_optimizer(self.model, steps)
        self.batches = small_gpt.draw_batches(seed, dist.get_rank(), unequal=seed % 2 == 1)
        self.named: list[tuple[int, int]] = []  # step and rank
        self.steps = 0
        self.reducer.fault_log.report = self._note_report  # type: ignore[method-assign]

    def _note_report(self, rank: int, kind: str, *_: Any, **__: Any) -> None:
        if kind == "replica":
            self.named.append((self.steps, rank))

    def run(self, steps: int) -> None:
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.ddp(*next(self.batches)).backward()
            torch.nn.utils.clip_grad_norm_(self.model.parameters(), small_gpt.MAX_GRAD_NORM)
            self.optimizer.step()
            self.schedule.step()
            self.steps += 1

    def flip_bit(self, where: str, bit: int, generator: torch.Generator) -> None:
        parameters = list(self.model.parameters())
        parameter = parameters[int(torch.randint(len(parameters), (), generator=generator))]
        values = (parameter.data if where == "weight" else self.optimizer.state[parameter][where]).view(-1)
        values.view(torch.int32)[torch.randint(len(values), (), generator=generator)] ^= 1 << bit

    def are_replicas_equal(self) -> bool:
        """Compare all bytes, without the code that is measured."""
        tensors = [t for p in self.model.parameters() for t in (p.data, *self.optimizer.state[p].values())]
        digest = hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in tensors)).digest()
        digests = [b""] * dist.get_world_size()
        dist.all_gather_object(digests, digest)
        return len(set(digests)) == 1


def measure_flips(seed: int) -> dict[str, Any]:
    """Flip a bit between each two comparisons, and one before a checkpoint of rank 0, from which all ranks resume."""
    flips = [(flip, (seed + k) % 2 * (dist.get_world_size() - 1)) for k, flip in enumerate(FLIPS)]  # first or last rank
    steps = (len(flips) + 1) * COMPARE_EVERY
    training, twin, generator = Training(seed, steps), Training(seed, steps), torch.Generator().manual_seed(seed)
    delays, healed, vanished = [], 0, 0
    for (where, bit), rank in flips:
        training.run(2)
        training.named, start = [], training.steps
        if dist.get_rank() == rank:
            training.flip_bit(where, bit, generator)
        training.run(COMPARE_EVERY - 3)
        vanished += training.are_replicas_equal() and not training.named  # an update may round a low bit away
        training.run(1)
        delays += [step + 1 - start for step, named in training.named if named == rank and len(training.named) == 1]
        healed += training.are_replicas_equal()
    if dist.get_rank() == 0:
        training.flip_bit("weight", 30, generator)
    training.reducer.compare_replicas()
    parts = ("model", "optimizer", "schedule")
    checkpoint = [{part: copy.deepcopy(getattr(training, part).state_dict()) for part in parts}]
    dist.broadcast_object_list(checkpoint, 0)
    resumed = Training(seed, steps)
    for part in parts:
        getattr(resumed, part).load_state_dict(checkpoint[0][part])
    resumed.batches = training.batches
    resumed.run(COMPARE_EVERY)
    twin.run(steps)
    losses = [small_gpt.compute_validation_loss(run.model) if dist.get_rank() == 0 else 0 for run in (resumed, twin)]
    counts = {"flips": len(flips), "vanished": vanished, "named": len(delays), "equal afterwards": healed}
    counts["most steps"] = max(delays, default=0)
    return {"seed": seed, **counts, "loss after resume": losses[0], "loss without flips": losses[1]}


def measure_sound_training(seed: int, steps: int) -> dict[str, Any]:
    """Count the alarms, and the share of the comparisons in the time and in the CPU time of all ranks."""
    training, compare = Training(seed, steps, overlap=seed % 4 < 2), ReplicaCheck._compare_now
    spent = torch.zeros(2, 2, dtype=torch.float64)  # comparisons and all; seconds and CPU seconds

    def read_clocks() -> torch.Tensor:
        return torch.tensor([time.perf_counter(), time.process_time()], dtype=torch.float64)

    def compare_and_time(*arguments: Any) -> None:
        start = read_clocks()
        compare(*arguments)
        spent[0] += read_clocks() - start

    with (
        mock.patch.object(ReplicaCheck, "_compare_now", compare_and_time),
        mock.patch.object(ReplicaCheck, "_examine_replicas", return_value=([], "")) as alarm,
    ):
        start = read_clocks()
        training.run(steps)
        spent[1] = read_clocks() - start
    dist.all_reduce(spent)
    time_share, cpu_share = (100 * spent[0] / spent[1]).tolist()
    return {
        "seed": seed,
        "parameters": sum(p.numel() for p in training.model.parameters()),
        "steps": steps,
        "alarms": alarm.call_count,
        "equal": training.are_replicas_equal(),
        "CPU ms a step": round(1000 * float(spent[1, 1]) / steps / dist.get_world_size(), 1),
        "% of time": round(time_share, 2),
        "% of CPU time": round(cpu_share, 2),
    }


def run_rank(rank: int, options: argparse.Namespace, store: Path) -> None:
    dist.init_process_group("gloo", init_method=store.as_uri(), rank=rank, world_size=options.ranks)

    def show(row: dict[str, Any]) -> None:
        if rank == 0:
            print(json.dumps({"ranks": options.ranks, **row}), flush=True)

    for seed in range(options.seeds):
        show(measure_flips(seed))
    for seed in range(options.trainings):
        show(measure_sound_training(seed, options.steps))
    if options.wide_steps:
        with mock.patch.object(small_gpt, "WIDTH", WIDE):
            show(measure_sound_training(0, options.wide_steps))
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--seeds", type=int, default=4, help="trainings with flipped bits")
    parser.add_argument("--trainings", type=int, default=10, help="trainings without a fault")
    parser.add_argument("--steps", type=int, default=400, help="of a training without a fault")
    parser.add_argument("--wide-steps", type=int, default=100, help=f"of one more, of width {WIDE}")
    options = parser.parse_args()
    torch.set_num_threads(1)
    logging.getLogger("byzflow_lightning").setLevel(logging.ERROR)
    small_gpt.load_text("code")
    small_gpt.make_optimizer(small_gpt.SmallGPT(), 1)  # imports what each rank would
    with tempfile.TemporaryDirectory() as folder:
        arguments = (options, Path(folder, "store"))
        torch.multiprocessing.start_processes(run_rank, arguments, options.ranks, start_method="fork")  # type: ignore[attr-defined, no-untyped-call]


if __name__ == "__main__":
    main()
