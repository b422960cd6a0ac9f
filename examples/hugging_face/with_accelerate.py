"""Train with Accelerate, while one of four ranks computes garbage: torchrun --nproc-per-node=4 with_accelerate.py"""

import os
from itertools import islice

import torch
from accelerate import Accelerator
from task import Text, model, spoil
from torch.utils.data import DataLoader

from byzflow_lightning import RankWatch, RobustReducer


def main(steps: int = 100, fault: str = "garbage") -> tuple[float, str]:
    """Train, and return the mean loss of the last ten steps, and the record's summary."""
    accelerator, net = Accelerator(), model()
    if os.environ["RANK"] == "3":
        spoil(net, fault)
    optimizer = torch.optim.AdamW(net.parameters(), lr=3e-3)
    net, optimizer, loader = accelerator.prepare(net, optimizer, DataLoader(Text(), batch_size=8, shuffle=True))
    reducer = RobustReducer("auto", f=1)
    reducer.attach(net)
    watch = RankWatch(every=1)
    watch.attach(net)
    losses = []
    for batch in islice(loader, steps):
        optimizer.zero_grad()
        loss = net(**batch).loss
        accelerator.backward(loss)
        accelerator.clip_grad_norm_(net.parameters(), 1.0)
        optimizer.step()
        losses.append(loss.item())
    loss, told = sum(losses[-10:]) / 10, reducer.record.line(f=1)
    accelerator.print(f"loss {loss:.2f}; {told}; suspects: {watch.suspects()}")
    return loss, told


if __name__ == "__main__":
    main()
