"""Accidents and attacks. Each one changes the first f sites of a run, from the round in which it is called."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch

from benchmarks.verdicts.federations import Samples
from benchmarks.verdicts.training import Run
from byzflow.aggregation.attack_extras import AttackInputs, build_attack_extras
from byzflow.aggregation.layers import join_layers
from byzflow.registry.spec import parse_attack

ANSWER = 1
DISGUISE = 0.02  # relative noise, so that no two attackers send equal updates


def change_samples(run: Run, change: Callable[[Run, Samples], Samples]) -> None:
    for site in range(run.federation.f):
        run.sites[site] = change(run, run.sites[site])


def flip_labels(run: Run, site: Samples) -> Samples:
    return Samples(site.x, run.classes - 1 - site.y)


def shift_labels(run: Run, site: Samples) -> Samples:
    return Samples(site.x, (site.y + 1) % run.classes)


def shuffle_labels(run: Run, site: Samples) -> Samples:
    return Samples(site.x, run.random.permutation(site.y))


def change_unit(run: Run, site: Samples) -> Samples:
    """Return inputs from 0 to 255 in place of 0 to 1, or millimetres in place of centimetres."""
    return Samples(site.x * (10, 255)[run.federation.seed % 2], site.y)


def scale_rate(run: Run, factor: float) -> None:
    run.rates[: run.federation.f] *= factor


def keep_stale_model(run: Run) -> None:
    """Let the sites always start from the first model, because they never load the one that they receive."""

    def send_updates(senders: list[int]) -> tuple[np.ndarray, np.ndarray]:
        starts = np.tile(run.model, (len(senders), 1))
        starts[: run.federation.f] = run.models[0]
        models, losses = run.train_sites(senders, starts)
        return models - run.model, losses

    run.send_updates = send_updates  # type: ignore[method-assign]


def start_attack(run: Run, spec: str) -> None:
    """Let the sites use an attack of the catalogue. They report the loss of an honest site."""
    f, send_honestly, state = run.federation.f, run.send_updates, dict[str, Any]()
    attack = parse_attack(spec, f=f)

    def split(rows: np.ndarray) -> list[dict[str, torch.Tensor]]:
        layers = run.split_layers(np.nan_to_num(rows, posinf=0, neginf=0))
        return [
            {str(k): torch.from_numpy(layer[row]).squeeze(0) for k, layer in enumerate(layers)}
            for row in range(len(rows))
        ]

    def send_updates(senders: list[int]) -> tuple[np.ndarray, np.ndarray]:
        updates, losses = send_honestly(senders)
        inputs = AttackInputs(against=run.operator, received=split(run.model[None])[0], own=split(updates[:f]))
        if "descent" in attack.accepts:
            x = np.array([run.sites[site].x[:10] for site in range(f)])
            gradients = run.compute_gradients(np.tile(run.model, (f, 1)), x, np.full(x.shape[:2], ANSWER))[0]
            inputs = replace(inputs, more={"descent": split(-gradients)})
        result = attack.run(split(updates[f:]), nonfinite="raise", **build_attack_extras(attack, inputs, state))
        state.update(result.state)
        updates[:f] = [join_layers(update).numpy() for update in result.value]
        updates[:f] *= run.random.normal(1, DISGUISE, updates[:f].shape)
        losses[:f] = losses[-1]
        return updates, losses

    run.send_updates = send_updates  # type: ignore[method-assign]


ACCIDENTS: dict[str, Callable[[Run], None]] = {
    "labels flipped": partial(change_samples, change=flip_labels),
    "labels shifted": partial(change_samples, change=shift_labels),
    "labels shuffled": partial(change_samples, change=shuffle_labels),
    "another unit": partial(change_samples, change=change_unit),
    "a wrong learning rate": partial(scale_rate, factor=100),
    "a stale model": keep_stale_model,
    "no training": partial(scale_rate, factor=0),
}
ATTACKS = (
    "sign_flip(scale=4, knowledge=own)",
    "sign_flip(knowledge=own)",
    "ipm",
    "alie(z=1.5)",
    f"one_answer(target={ANSWER})",
    f"small_arrays(max_size=20, target={ANSWER})",
    "undo_progress(evaluations=20)",
    "undo_site(evaluations=20)",
)
FAULTS = ACCIDENTS | {spec: partial(start_attack, spec=spec) for spec in ATTACKS}
