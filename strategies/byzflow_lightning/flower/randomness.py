"""Keeps a public seed, which a program has set to build its model or split its data, out of what a site sends."""

from copy import copy
from functools import partial
from typing import Any

import torch
from torch.utils.data import DataLoader

from byzflow.common.randomness import randomize_generator, randomize_global_rngs, randomize_own_generators
from byzflow_lightning.ddp.hooks import Method, wrap_method
from byzflow_lightning.packages import Callback
from byzflow_lightning.reducer.samplers import start_seeded_worker


class PrivateRandomness(Callback):
    """Replace the seed when a loader is built, when the training or an epoch starts, and after its validation.

    Before the loader is built, that would change a seeded split. Any later, its workers would have started.
    """

    def __init__(self) -> None:
        self._generators: list[torch.Generator] = []  # the training loaders' own

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        epoch_loop = trainer.fit_loop.epoch_loop
        wrap_method(trainer.strategy, "process_dataloader", partial(self._prepare_loader, trainer))
        wrap_method(epoch_loop, "run", partial(self._run_epoch, pl_module))
        wrap_method(epoch_loop.val_loop, "run", self._run_validation)

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        self._randomize()

    def _prepare_loader(self, trainer: Any, process_loader: Method, loader: Any) -> Any:
        if trainer.training and isinstance(loader, DataLoader):
            owners = loader, loader.sampler, getattr(loader.batch_sampler, "sampler", None)
            generators = [getattr(owner, "generator", None) for owner in owners]
            self._generators += [g for g in generators if isinstance(g, torch.Generator) and g.device.type == "cpu"]
            if loader.num_workers:
                loader = copy(loader)  # the program may keep its loader for the next round
                # A worker's own seed has only 32 bits, and the program's `worker_init_fn` may set a fixed one.
                loader.worker_init_fn = partial(start_seeded_worker, loader.worker_init_fn, randomize_global_rngs)
        self._randomize()
        return process_loader(loader)

    def _run_epoch(self, module: Any, run: Method, *args: Any) -> None:
        randomize_own_generators(module)
        self._randomize()
        run(*args)

    def _run_validation(self, run: Method) -> Any:
        results = run()
        self._randomize()
        return results

    def _randomize(self) -> None:
        randomize_global_rngs()
        for generator in self._generators:
            randomize_generator(generator)
