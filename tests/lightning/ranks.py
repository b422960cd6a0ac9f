"""Runs a function on several ranks of this machine: `python -m tests.lightning.ranks 4 MODULE [ARGUMENT ...]`.

The module's `main(arguments)` runs on each rank, within a process group over gloo or the module's `BACKEND`.
Ranks are forks of a process that has imported everything already, which takes most of the time of a short test.
"""

import faulthandler
import gc
import logging
import os
import signal
import sys
import tempfile
import traceback
import warnings
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path

import torch
import torch.distributed as dist

from tests.ports import LOOPBACK, choose_lightning_port

IMPORTED_LATE = ("torch._dynamo", "torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook")
"""Modules that each rank would import by itself, in its first training."""


def make_environment() -> dict[str, str]:
    """Return the variables of a process that starts ranks."""
    root = Path(__file__).parents[2]
    paths = [str(root), str(root / "plugins"), str(root / "strategies"), os.environ.get("PYTHONPATH", "")]
    variables = {
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": LOOPBACK,
        "PYTHONPATH": os.pathsep.join(filter(None, paths)),
    }
    return os.environ | variables | choose_lightning_port()


def fork_ranks(count: int, name: str, arguments: list[str]) -> int:
    """Run the ranks, and end them when the first one fails; the exit status."""
    module = import_module(name)
    prepare_forks()
    with tempfile.TemporaryDirectory() as rendezvous:
        ranks = {}
        for rank in range(count):
            pid = os.fork()
            if pid == 0:
                os._exit(run_rank(rank, count, module, arguments, Path(rendezvous, "group")))
            ranks[pid] = rank
        failed = False
        while ranks:
            pid, status = os.wait()
            rank = ranks.pop(pid, None)
            if status and rank is not None and not failed:
                failed = True
                sys.stderr.write(f"rank {rank} ended with status {status}\n")
                for other in ranks:
                    os.kill(other, 9)
    return int(failed)


def prepare_forks() -> None:
    """Do once what each rank, or each Trainer, would do again."""
    torch.set_num_threads(1)
    for name in IMPORTED_LATE:
        import_module(name)
    for package in ("lightning.fabric", "lightning_fabric"):
        with suppress(KeyError):  # each Trainer reads the entry points of all installed packages
            registry = sys.modules[f"{package}.utilities.registry"]
            if not hasattr(registry.entry_points, "cache_info"):
                registry.entry_points = cache(registry.entry_points)
    gc.freeze()  # else each rank copies all pages in its first collection


def run_rank(rank: int, count: int, module: object, arguments: list[str], rendezvous: Path) -> int:
    """Be one rank; the exit status."""
    names = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": count, "LOCAL_WORLD_SIZE": count, "GROUP_RANK": 0}
    os.environ |= {name: str(value) for name, value in names.items()}
    os.environ |= {"TORCHELASTIC_RUN_ID": "tests", "MASTER_ADDR": "localhost", "MASTER_PORT": "0"}
    faulthandler.enable()  # else a crash leaves only its status
    try:
        torch.multiprocessing._prctl_pr_set_pdeathsig(signal.SIGKILL)  # on Linux, a rank ends with its parent
        backend = getattr(module, "BACKEND", "gloo")
        dist.init_process_group(backend, init_method=f"file://{rendezvous}", rank=rank, world_size=count)
        module.main(arguments)
        dist.barrier()
        dist.destroy_process_group()
    except BaseException:
        traceback.print_exc()
        return 1
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
    return 0


def silence_logs() -> None:
    """Keep warnings and the logs of Lightning and byzflow out of a rank's output."""
    for name in ("lightning.pytorch", "lightning.fabric", "pytorch_lightning", "byzflow_lightning"):
        logging.getLogger(name).setLevel(logging.ERROR)
    warnings.simplefilter("ignore")


if __name__ == "__main__":
    raise SystemExit(fork_ranks(int(sys.argv[1]), sys.argv[2], sys.argv[3:]))
