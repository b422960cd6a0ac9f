"""Train with Accelerate, while one of four ranks computes garbage.

torchrun --nproc-per-node=4 with_accelerate.py [FOLDER]

With a folder, the run resumes from the checkpoint in it, and saves one at its end.
"""

import os
import statistics
import sys
from itertools import islice

import torch
from accelerate import Accelerator
from task import Text, model, spoil
from torch.utils.data import DataLoader

import byzflow
from byzflow_lightning import RankWatch, RobustReducer


def main(steps: int = 100, fault: str = "garbage", folder: str | None = None) -> tuple[float, str]:
    """Train for so many further steps, and return the mean loss of the last ten steps, and the verdict."""
    accelerator, net = Accelerator(), model()
    if os.environ["RANK"] == "3":
        spoil(net, fault)
    optimizer = torch.optim.AdamW(net.parameters(), lr=3e-3)
    net, optimizer, loader = accelerator.prepare(net, optimizer, DataLoader(Text(), batch_size=8, shuffle=True))
    reducer = RobustReducer("auto", f=1)
    reducer.attach(net)
    watch = RankWatch(every=1)
    watch.attach(net)
    accelerator.register_for_checkpointing(reducer, watch)  # else a resume forgets who is excluded, and why
    if folder and os.path.isdir(folder):
        accelerator.load_state(folder)
    losses = []
    for batch in islice(accelerator.skip_first_batches(loader, reducer.fault_log.step), steps):
        optimizer.zero_grad()
        loss = net(**batch).loss
        accelerator.backward(loss)
        accelerator.clip_grad_norm_(net.parameters(), 1.0)
        optimizer.step()
        losses.append(loss.item())
    if folder:
        reducer.compare_replicas()
        accelerator.save_state(folder)
    loss = statistics.fmean(losses[-10:])
    verdict = str(byzflow.make_verdict(reducer)) if accelerator.is_main_process else ""
    accelerator.print(f"loss {loss:.2f}; RankWatch suspects {watch.suspects()}\n{verdict}")
    return loss, verdict


if __name__ == "__main__":
    main(folder=sys.argv[1] if sys.argv[1:] else None)
