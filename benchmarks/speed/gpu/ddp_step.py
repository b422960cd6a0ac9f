"""The step of one rank among 8 or 64, beside plain DDP's: `python -m benchmarks.speed.gpu.ddp_step [CASE ...]`.

It needs one GPU, and torchvision. The other ranks are mirrors, each of which sends this rank's gradient plus noise.
So the network costs nothing on either side, and the difference is byzflow's own work and its waits for the GPU.
"""

import gc
import random
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional
from torch.testing._internal.distributed.fake_pg import FakeStore

from benchmarks.speed.gpu.timing import measure_ms, parse_arguments, print_header, print_machine, print_row
from byzflow_lightning import RobustReducer
from byzflow_lightning.reducer import gathers

RANKS = (8, 64)
STEPS = 5  # between two waits of the clock, so that the host can run ahead as it does in training
DONE = SimpleNamespace(wait=lambda: True)
Job = tuple[nn.Module, Tensor, Tensor]


class Mirrors:
    """Stands for the other ranks, in the collectives of the device and in the links between the hosts."""

    def __init__(self, noise: Tensor) -> None:
        self._noise = noise
        self._generator = random.Random(0)

    def gather(self, rows: Tensor, local: Tensor) -> Tensor:
        rows.view(dist.get_world_size(), -1)[:] = local.flatten()
        return rows

    def transpose(self, rows: Tensor) -> Tensor:
        return rows[0].expand_as(rows).clone()

    def all_to_all(self, received: Tensor, sent: Tensor, *_: Any, **__: Any) -> Any:
        rows = received.view(dist.get_world_size(), -1)
        noise = self._noise.as_strided(rows.shape, (1009, 1), self._generator.randrange(500_000))
        torch.add(sent[: rows.shape[1]], noise, out=rows)
        return DONE

    def all_gather(self, row: Tensor, local: Tensor, **_: Any) -> Any:
        row.view(dist.get_world_size(), -1)[1:] = local
        row[: len(local)] = local
        return DONE


def divide_bucket(_: None, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    future: torch.futures.Future[Tensor] = torch.futures.Future()
    future.set_result(bucket.buffer().div_(dist.get_world_size()))
    return future


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.project = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.merge = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: Tensor) -> Tensor:
        heads = self.project(x).unflatten(2, (3, -1, 64)).permute(2, 0, 3, 1, 4)
        x = x + self.merge(functional.scaled_dot_product_attention(*heads, is_causal=True).transpose(1, 2).flatten(2))
        return x + self.mlp(x)


def make_gpt(width: int, layers: int, batch: int, is_tiny: bool) -> Job:
    width, layers, words, length = (64, 2, 128, 8) if is_tiny else (width, layers, 50304, 1024)
    tokens = torch.randint(words, (batch, length))
    blocks = [Block(width) for _ in range(layers)]
    net = nn.Sequential(nn.Embedding(words, width), *blocks, nn.LayerNorm(width), nn.Linear(width, words, bias=False))
    return net, tokens, tokens.roll(1).flatten()


def make_resnet(is_tiny: bool) -> Job:
    from torchvision.models import resnet50

    batch, size = (2, 32) if is_tiny else (128, 224)
    images = torch.randn(batch, 3, size, size).to(memory_format=torch.channels_last)
    return resnet50().to(memory_format=torch.channels_last), images, torch.randint(1000, (batch,))


CASES = {"gpt2": partial(make_gpt, 768, 12, 16), "gpt-1.4b": partial(make_gpt, 2048, 24, 8), "resnet50": make_resnet}


def measure_step(job: Job, is_robust: bool, device: torch.device) -> float:
    net, x, y = job
    model = nn.parallel.DistributedDataParallel(net, gradient_as_bucket_view=True, init_sync=False)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5, fused=True)
    reducer = RobustReducer(exchangeable=True)
    if is_robust:
        reducer.attach(model, overlap=True)  # as RobustDDP does
    else:
        model.register_comm_hook(None, divide_bucket)

    def run_steps() -> None:
        for _ in range(STEPS):
            optimizer.zero_grad()
            with torch.autocast(device.type, torch.bfloat16):
                loss = functional.cross_entropy(model(x).flatten(0, -2), y)
            loss.backward()
            optimizer.step()
            assert not (is_robust and reducer.audit.skipped)

    return measure_ms(run_steps, device, budget_s=1) / STEPS


def main() -> None:
    arguments = parse_arguments(__doc__, list(CASES))
    device = arguments.device
    mirrors = Mirrors(torch.randn(max(2_000_000, 120_000_000 // arguments.shrink), device=device) * 1e-4)
    collectives = dict.fromkeys(("all_gather_into_tensor", "all_gather_single"), mirrors.all_gather)
    print_header("model", "ranks", "plain DDP, ms", "robust, ms", "ratio")
    with (
        mock.patch.object(gathers, "get_local_links", return_value=mirrors),
        mock.patch.multiple(dist, create=True, all_to_all_single=mirrors.all_to_all, **collectives),
    ):
        for case in arguments.cases:
            for n in RANKS:
                dist.init_process_group("fake", rank=0, world_size=n, store=FakeStore())
                times = []
                for is_robust in (False, True):
                    with device:
                        job = CASES[case](arguments.shrink > 1)
                    times.append(measure_step(job, is_robust, device))
                    del job
                    gc.collect()
                print_row(case, n, *times, times[1] / times[0])
                dist.destroy_process_group()
    print_machine(device)


if __name__ == "__main__":
    main()
