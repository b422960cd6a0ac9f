"""The inputs of attacks that need more than the vectors of a round: the node's model, or earlier rounds."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

from torch import Tensor

from byzflow.aggregation.layers import join_layers, split_layers
from byzflow.learning.descent import DescentProbe
from byzflow.learning.learner import Learner
from byzflow.poisoning import CourseAttack, LocalAttack


def run_local_attack(attack: LocalAttack, learner: Learner, train: Callable[[], Tensor], step_method: str) -> Tensor:
    """Return the vector (d,) that one attacker sends in place of the result of `train`, its honest `step_method`."""
    model, layers = learner.model.get().clone(), learner.model.describe_layers()
    probe = None if attack.wanted_class is None else DescentProbe(attack.name, attack.wanted_class)
    with probe or nullcontext():
        own = train()
    sends_models = step_method == "half_step"
    if sends_models:
        own = own - model
    extras: dict[str, Any] = {"gradients": step_method == "honest_gradient_for_next_batch"}
    if "received" in attack.accepts:
        extras["received"] = split_layers(model, layers)
    if probe is not None:
        arrays = learner.module.state_dict(keep_vars=True)
        extras["descent"] = [probe.get_directions({name: arrays[name] for name in layers})]
    rows = [split_layers(own, layers)]
    sent: Tensor = join_layers(replace(attack, f=1)(rows, own=rows, **extras)[0])
    return model + sent if sends_models else sent


def advance_course(attack: CourseAttack, honest: Sequence[Tensor], course: Tensor | None) -> Tensor:
    """Return the course (d,) after a round with these honest vectors, without a search."""
    advanced: Tensor = replace(attack, f=0).explain(list(honest), course=course).state["course"]
    return advanced
