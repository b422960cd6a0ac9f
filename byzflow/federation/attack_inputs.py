"""The attack of one node of a federation, with the inputs that it needs beside the vectors of a round."""

from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from typing import Any

from torch import Tensor

from byzflow.aggregation.arrays.layers import (
    Layers,
    apply_attack,
    join_layers,
    needs_layers,
    split_attack_extras,
    split_layers,
)
from byzflow.aggregation.attack_extras import (
    AttackInputs,
    advance_attack_state,
    build_attack_extras,
    call_local_attack,
    drop_unstorable_memory,
    follows_clock,
    has_memory,
    needs_aggregator_state,
    report_missing_extras,
)
from byzflow.aggregation.rules.stages import list_inner_operators
from byzflow.aggregation.state import index_state_by_node, state_to_extras
from byzflow.attackers.descent import DescentProbe
from byzflow.learning.learner import Learner
from byzflow.operators import Attack, takes_round_start
from byzflow.poisoning import LocalAttack
from byzflow.registry.spec import parse

About = Mapping[str, Sequence[float]]
"""In gossip, the numbers about each honest vector that an attack needs, by the name of its argument."""


@dataclass(frozen=True)
class Target:
    """The receiver of an attack in one round, as the attackers know it."""

    name: str = ""
    """Tells receivers apart, since an attack has one memory for each. The server of a star has the name ""."""
    senders: Sequence[Hashable] = ()
    """The nodes behind the honest vectors."""
    state: Mapping[str, Any] | None = field(default_factory=dict)
    """As `AttackInputs.against_state`."""
    center: Tensor | None = None
    """As `AttackInputs.center`."""


@dataclass(frozen=True)
class AttackSetting:
    """The parts of a run that stay the same for an attacker in each round."""

    aggregator: str
    """The attacked aggregator; "" if the attacker was not told."""
    is_gossip: bool
    learner: Any
    """The attacker's own honest node; None if it sees the vectors of the honest nodes."""
    list_layers: Callable[[], Layers]
    server_loss: Any

    @property
    def sees_receivers(self) -> bool:
        return self.is_gossip and self.learner is None


class AttackRunner:
    """Calls the attack of one node, and keeps its memory of each target."""

    clock: int | None = None
    """The round of the federation, from 0. Without one, the calls are counted."""

    def __init__(self) -> None:
        self.target = Target()
        self._memories: dict[str, dict[str, Any]] = {}  # by the name of the target
        self._takes_center = False
        self._last_step: Tensor | None = None

    def prepare_attack(self, attack: Attack, setting: AttackSetting) -> list[str]:
        """Return the needs of an attack, see `AttackNode.attack_against`."""
        self._takes_center = "center" in attack.vector_names
        needs = []
        if setting.learner is None:
            needs.append("vectors")
        if setting.sees_receivers and attack.accepts & {"weights", "against"}:
            needs.append("weights")
        if setting.sees_receivers and "fiedler" in attack.accepts:
            needs.append("fiedler")
        if _needs_target(attack, setting):
            needs.append("target")
        if follows_clock(attack):
            needs.append("clock")
        return needs

    def record_step(self, step: Tensor) -> None:
        """Keep the server's step. It is the centre where the server cannot be asked, and after a resume."""
        if self._takes_center:
            self._last_step = step.clone()

    def compute_vectors(
        self, attack: Attack, honest: Sequence[Tensor], setting: AttackSetting, round: int, about: About
    ) -> Sequence[Tensor]:
        """Return the attack's flat vectors for the target. `round` counts the calls."""
        inputs = self._collect_inputs(attack, honest, setting, about)
        layers = None
        if inputs.against is not None and needs_layers(parse(setting.aggregator)):
            layers = setting.list_layers()
        if follows_rounds(attack):
            return self._run_with_memory(attack, honest, inputs, layers)
        extras = build_attack_extras(attack, replace(inputs, round=round), {})
        with report_missing_extras(attack, extras):
            if layers is not None:
                return apply_attack(attack, honest, layers, extras)
            vectors: Sequence[Tensor] = attack(list(honest), **extras)
        return vectors

    def get_local_memory(self, attack: Attack) -> dict[str, Any] | None:
        """Return the memory of a `LocalAttack`; None if it has none."""
        return self._memories.setdefault("", {}) if has_memory(attack) else None

    def state(self) -> dict[str, Any]:
        """Return the entries for the node's state; none for an attack that keeps nothing."""
        state: dict[str, Any] = {}
        if self._memories:
            state["memories"] = {name: drop_unstorable_memory(memory) for name, memory in self._memories.items()}
        if self._last_step is not None:
            state["last_step"] = self._last_step
        return state

    def load_state(self, state: Mapping[str, Any]) -> None:
        self._memories = dict(state.get("memories", {}))
        self._last_step = state.get("last_step")

    def _collect_inputs(
        self, attack: Attack, honest: Sequence[Tensor], setting: AttackSetting, about: About
    ) -> AttackInputs:
        center = self.target.center
        if center is None:
            center = self._last_step
        if setting.is_gossip and setting.learner is not None and attack.vector_names & {"center", "received"}:
            center = setting.learner.get_parameters()
        inputs = AttackInputs(center=center, clock=self.clock, more=about)
        if setting.is_gossip:  # a boost scales the change, not the whole model
            inputs = replace(inputs, received=center)
        if attack.knowledge != "omniscient":
            inputs = replace(inputs, own=list(honest)[: attack.f])
        if setting.aggregator and attack.accepts & {"against", "against_state"}:
            state = self._collect_aggregator_state(setting, attack.f, about)
            inputs = replace(inputs, against=setting.aggregator, against_state=state)
        return inputs

    def _collect_aggregator_state(self, setting: AttackSetting, f: int, about: About) -> dict[str, Any] | None:
        if self.target.state is None:
            return None
        state = dict(self.target.state)
        if "weights" in about and "weights" in parse(setting.aggregator).accepts:
            own_weights = [(1 - sum(about["weights"])) / f] * f
            state["weights"] = [*about["weights"], *own_weights]
        if setting.server_loss is not None:
            state["server_loss"] = setting.server_loss
        return state

    def _run_with_memory(
        self, attack: Attack, honest: Sequence[Tensor], inputs: AttackInputs, layers: Layers | None
    ) -> list[Tensor]:
        senders = self.target.senders
        if len(senders) != len(honest):  # no federation calls, or a subclass has chosen other vectors
            senders = range(len(honest))
        memory = self._memories.get(self.target.name, {})
        extras = build_attack_extras(attack, inputs, state_to_extras(memory, senders))
        rows = list(honest)
        if layers is not None:
            rows = [split_layers(vector, layers) for vector in rows]
            extras = split_attack_extras(attack, extras, layers)
        with report_missing_extras(attack, extras):
            result = attack.explain(rows, **extras)
        self._memories[self.target.name] = index_state_by_node(advance_attack_state(extras, result), senders, memory)
        return [join_layers(row) for row in result.value]


def follows_rounds(attack: Attack) -> bool:
    """Return whether an attack needs its own earlier rounds."""
    return has_memory(attack) or bool(list_inner_operators(attack))


def _needs_target(attack: Attack, setting: AttackSetting) -> bool:
    if "center" in attack.vector_names or follows_rounds(attack):
        return True
    if setting.sees_receivers and "received" in attack.vector_names:
        return True
    if not setting.aggregator or "against_state" not in attack.accepts:
        return False
    aggregator = parse(setting.aggregator)
    if setting.sees_receivers and takes_round_start(aggregator):
        return True
    return needs_aggregator_state(attack, aggregator)


def run_local_attack(
    attack: LocalAttack,
    learner: Learner,
    train: Callable[[], Tensor],
    step_method: str,
    memory: dict[str, Any] | None = None,
    clock: int | None = None,
) -> Tensor:
    """Return the vector (d,) that one attacker sends in place of the result of `train`, its honest `step_method`.

    An attack that remembers earlier rounds updates its `memory`.
    """
    model, layers = learner.model.get().clone(), learner.model.describe_layers()
    probe = None if attack.wanted_class is None else DescentProbe(attack.name, attack.wanted_class)
    with probe or nullcontext():
        own = train()
    sends_models = step_method == "half_step"
    if sends_models:
        own = own - model
    more: dict[str, Any] = {"gradients": step_method == "honest_gradient_for_next_batch"}
    if probe is not None:
        arrays = learner.module.state_dict(keep_vars=True)
        more["descent"] = [probe.get_directions({name: arrays[name] for name in layers})]
    rows = [split_layers(own, layers)]
    inputs = AttackInputs(own=rows, received=split_layers(model, layers), clock=clock, more=more)
    sent: Tensor = join_layers(call_local_attack(attack, inputs, {} if memory is None else memory))
    return model + sent if sends_models else sent
