"""Checks that reject unsupported settings of virtual workers before training starts."""

from __future__ import annotations

from collections.abc import Sized
from logging import getLogger
from typing import Any

from byzflow.aggregation.participation import aggregator_for
from byzflow.errors import SpecError
from byzflow.operators import Attack, Operator
from byzflow.registry.spec import parse_attack, parse_rule

log = getLogger("byzflow_lightning")
WHOLE = ("SingleDeviceStrategy", "DDPStrategy")  # each process holds the whole model
SHARDED = ("FSDPStrategy", "ModelParallelStrategy", "DeepSpeedStrategy", "XLAStrategy", "SingleDeviceXLAStrategy")


def check_training(trainer: Any, module: Any) -> None:
    """Raise SpecError for manual optimization, LBFGS and sharded models."""
    if not module.automatic_optimization:
        raise SpecError("VirtualWorkers works with automatic optimization: this module's is manual")
    for optimizer in trainer.optimizers:
        if "LBFGS" in [kind.__name__ for kind in type(optimizer).__mro__]:
            raise SpecError("VirtualWorkers gives one gradient a step and LBFGS asks for several: use SGD or Adam")
    kinds = [kind.__name__ for kind in type(trainer.strategy).__mro__]
    if not set(kinds) & set(WHOLE) or set(kinds) & set(SHARDED):
        raise SpecError(f"VirtualWorkers does not work with {kinds[0]}: use one device, or Trainer(strategy='ddp')")


def check_batches(loader: Any, n: int) -> None:
    """Raise SpecError if batches have fewer than n samples. If only the last one has, log a warning."""
    size, sampler = getattr(loader, "batch_size", None), getattr(loader, "sampler", None)
    if size is None or not isinstance(sampler, Sized):
        return
    if size < n:
        raise SpecError(
            f"a batch of {size} samples cannot be shared by n={n} workers: give the loader a batch_size >= n"
        )
    last = len(sampler) % size
    if 0 < last < n and not loader.drop_last:
        log.warning("the last batch of each epoch has %d samples for n=%d workers, and is left out", last, n)


def read_aggregator(aggregator: str | Operator | None, n: int, f: int) -> Operator:
    """Return the aggregator of an experiment, after a check that it is valid for n workers.

    An aggregator that is given may withstand fewer than f attackers, as the mean does: experiments compare with such
    ones.
    """
    operator = aggregator_for(f=f) if aggregator is None else aggregator_for(parse_rule(aggregator, f))
    operator.check(n)
    return operator


def read_attack(spec: str | Operator, honest: int, f: int) -> Attack:
    """Return the attack for this spec.

    Raises SpecError or NotEnoughSenders if it is no attack, or is not valid for f attackers and `honest` workers.
    """
    attack = parse_attack(spec, f)
    if attack.f != f:
        raise SpecError(f"{attack} is made for f={attack.f} attackers: VirtualWorkers has f={f}")
    attack.check(honest)
    return attack
