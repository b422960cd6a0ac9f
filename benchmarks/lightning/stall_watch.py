"""Measure rank 0's CPU time for the watch of stalls: `python -m benchmarks.lightning.stall_watch`.

This process is rank 0, and serves the store. A second one posts for all other ranks in turn.
"""

import argparse
import json
import multiprocessing
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace

import msgspec
import torch.distributed as dist

from byzflow_lightning.ddp.stalls import judge, member, store
from byzflow_lightning.ddp.stalls.processes import LocalRanks
from byzflow_lightning.ddp.stalls.reports import Reporter
from byzflow_lightning.ddp.stalls.slow_ranks import POSTED_WINDOWS, Window
from byzflow_lightning.reducer.faults.fault_log import FaultLog

STACK = tuple(f"/usr/lib/python3/site-packages/lightning/pytorch/loops/loop.py:{k} in run" for k in range(40))


def make_post(beat: int, is_detailed: bool) -> store.Post:
    seconds = (0.1 / 3,) * 5
    windows = tuple(Window(POSTED_WINDOWS * beat + k + 1, 0, 0, seconds, seconds) for k in range(POSTED_WINDOWS))
    stack = STACK if is_detailed else ()
    return store.Post("running", beat, beat, "training_step", "train.py:10 in forward", windows, stack=stack)


def post_for_ranks(port: int, n: int, beat_s: float, is_stalled: bool, is_ready) -> None:
    client = dist.TCPStore("127.0.0.1", port, wait_for_workers=False)
    is_ready.set()
    status = store.Status()
    for beat in range(10_000):
        for rank in range(1, n):
            post = make_post(0 if is_stalled else beat, status.request == "stack")
            post.answered = status.number
            client.set(f"watch/{rank}", msgspec.json.encode(post))
            status = msgspec.json.decode(client.compare_set("watch/status", b"", store.FIRST_STATUS), type=store.Status)
            time.sleep(beat_s / n / (4 if status.request else 1))


def measure_share(n: int, seconds: float, is_stalled: bool, folder: Path) -> float:
    """Return the share of one core. A stall is reported once within the measurement."""
    server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    start = time.monotonic()

    def make_own_post(is_detailed: bool) -> store.Post:
        return make_post(0 if is_stalled else int((time.monotonic() - start) / first.beat_s), is_detailed)

    last_step = SimpleNamespace(first_step=0, paths=[])
    first = member.Member(0, n, store.StoreClient(server, "watch", 0, n), make_own_post, last_step, LocalRanks([]))
    context = multiprocessing.get_context("spawn")
    is_ready = context.Event()
    others = context.Process(
        target=post_for_ranks, args=(server.port, n, first.beat_s, is_stalled, is_ready), daemon=True
    )
    others.start()
    is_ready.wait(600)
    judge.REPORT_AFTER_S = seconds / 3
    watch = judge.Judge(first, last_step, Reporter(first, FaultLog(), folder / "faults.jsonl"))
    start, cpu_start = time.monotonic(), time.process_time()
    thread = store.start_thread(watch.run)
    time.sleep(seconds)
    share = (time.process_time() - cpu_start) / (time.monotonic() - start)
    watch.note_departure("finished")
    thread.join()
    first.client.close(1)
    others.kill()
    return share


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, default=1024)
    parser.add_argument("--seconds", type=float, default=120, help="of each measurement")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        for name, is_stalled in (("training", False), ("stalled", True)):
            share = measure_share(arguments.ranks, arguments.seconds, is_stalled, Path(folder))
            print(json.dumps({"job": name, "ranks": arguments.ranks, "percent of a core": round(100 * share, 2)}))


if __name__ == "__main__":
    main()
