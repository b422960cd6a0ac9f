"""ByzPy's nodes with pipelines: honest ones that compute gradients, Byzantine ones that run an attack."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, wraps
from types import FunctionType
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from byzflow.actors import ActorPool
from byzflow.common.type_hints import read_signature
from byzflow.errors import FederationError
from byzflow.federation.nodes import ByzantineNode, HonestNode
from byzflow.graph import CallableOp, make_single_operator_graph
from byzflow.graph.operator import call_without_blocking
from byzflow.learning.model_vector import ModelVector
from byzflow.operators import Attack, Operator
from byzflow.registry.auto import choose_policy, replace_auto
from byzflow.registry.spec import parse_attack
from byzflow_compat.byzpy.applications import ByzantineNodeApplication, HonestNodeApplication, NodeApplication
from byzflow_compat.byzpy.conventions import can_call
from byzflow_compat.byzpy.custom import compose_stages
from byzflow_compat.byzpy.operators import compute_flat_gradient


class ModelOfANode:
    """The parameters of a node's attribute `model`, a module, as one flat vector. Buffers are not part of it."""

    model: nn.Module

    @cached_property
    def _vector(self) -> ModelVector:
        if not isinstance(getattr(self, "model", None), nn.Module):
            raise FederationError(f"{type(self).__name__} needs an attribute `model`, a module, to do this")
        return ModelVector(self.model)

    def get_parameters(self) -> Tensor:
        """Return a copy of the model as a flat vector."""
        return self._vector.get().clone()

    def set_parameters(self, vector: Tensor) -> None:
        self._vector.set(vector)

    def digest(self) -> str:
        """Return the SHA-256 of the model, or "" without one."""
        return self._vector.digest() if isinstance(getattr(self, "model", None), nn.Module) else ""


class _Distributed:
    application: NodeApplication
    remote_methods: ClassVar[tuple[str, ...]] = ()
    """Methods that peers may call if an actor server allows the class: all public ones, as in ByzPy."""

    def __init_subclass__(cls, **settings: Any) -> None:
        super().__init_subclass__(**settings)
        static = {name: inspect.getattr_static(cls, name) for name in dir(cls) if not name.startswith("_")}
        cls.remote_methods = tuple(name for name, member in static.items() if isinstance(member, FunctionType))

    @property
    def pool(self) -> ActorPool | None:
        return self.application.pool

    async def shutdown_distributed(self) -> None:
        await self.application.shutdown()


class DistributedHonestNode(_Distributed, ModelOfANode, HonestNode):
    """Honest node. Subclasses define `local_honest_gradient`, `next_batch` and `apply_server_gradient`.

    With an attribute `model` it can also take part in gossip. Its pipelines are "honest_gradient" and "aggregate".
    """

    def __init__(self, *, aggregator: str | Operator = "median", name: str | None = None, **settings: Any) -> None:
        """Create the node. `settings` are those of `NodeApplication`: actor_pool and metadata."""
        self.application: HonestNodeApplication = HonestNodeApplication(name=name or type(self).__name__, **settings)
        for pipeline, operator, keys in (
            ("aggregate", aggregator, ("gradients",)),
            ("honest_gradient", CallableOp(self.honest_gradient, on_pool=False), ("x", "y")),
        ):
            graph = make_single_operator_graph(node_name=pipeline, operator=operator, input_keys=keys)
            self.application.register_pipeline(pipeline, graph)

    def local_honest_gradient(self, *, x: Tensor, y: Tensor) -> Tensor:
        """Return the flat gradient of the loss on a batch."""
        raise NotImplementedError(f"{type(self).__name__} needs local_honest_gradient(*, x, y)")

    def honest_gradient(self, x: Tensor, y: Tensor) -> Tensor:
        return self.local_honest_gradient(x=x, y=y)

    async def aggregate(self, gradients: Sequence[Tensor]) -> Any:
        """Run the pipeline "aggregate"."""
        return await self.application.aggregate(gradients=gradients)

    def aggregate_sync(self, gradients: Sequence[Tensor]) -> Any:
        """Do the same as a blocking call."""
        return self.application.aggregate_sync(gradients=gradients)


def _select_arguments(function: Callable[..., Any], inputs: Mapping[str, Any]) -> dict[str, Any]:
    """Return those inputs that a function names in its signature."""
    parameters = read_signature(function).parameters
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        return dict(inputs)
    return {name: value for name, value in inputs.items() if name in parameters}


def _accept_all_inputs(method: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Let a `byzantine_gradient` that names only some of x, y and honest_grads be called with all three, too."""

    @wraps(method)
    def byzantine_gradient(self: Any, *args: Any, **kwargs: Any) -> Tensor:
        if can_call(method, self, *args, **kwargs):
            return method(self, *args, **kwargs)
        call = read_signature(ByzantineNode.byzantine_gradient).bind(self, *args, **kwargs)
        inputs = {name: value for name, value in call.arguments.items() if name != "self"}
        return method(self, **_select_arguments(method, inputs))

    return byzantine_gradient


class DistributedByzantineNode(_Distributed, ModelOfANode, ByzantineNode):
    """Byzantine node that runs an attack, or its own `byzantine_gradient`.

    The attack's flags choose its inputs: the honest vectors, this node's own gradient, or its `model` and batch. The
    latter two need the attributes `model` and `next_batch`, and `criterion` for a loss other than cross entropy.
    """

    criterion: Any = staticmethod(nn.functional.cross_entropy)
    lr: float = 0.05

    def __init_subclass__(cls, **settings: Any) -> None:
        method = vars(cls).get("byzantine_gradient")
        if isinstance(method, FunctionType) and not inspect.iscoroutinefunction(method):
            takes_all_inputs = can_call(method, "self", "x", "y", "honest_grads")
            if not takes_all_inputs:
                cls.byzantine_gradient = _accept_all_inputs(method)  # type: ignore[method-assign]
        super().__init_subclass__(**settings)

    def __init__(self, *, attack: str | Attack | None = None, name: str | None = None, **settings: Any) -> None:
        """Create the node. `settings` are those of `NodeApplication`: actor_pool and metadata."""
        kind = type(self)
        self.application: ByzantineNodeApplication = ByzantineNodeApplication(name=name or kind.__name__, **settings)
        self.attack = None if attack is None else parse_attack(attack)
        if self.attack is not None:
            graph = make_single_operator_graph(node_name="attack", operator=self.attack, input_keys=self.needs)
            self.application.register_pipeline("attack", graph)
        elif kind.byzantine_gradient is DistributedByzantineNode.byzantine_gradient:
            raise FederationError(f"{kind.__name__} needs an attack, or a byzantine_gradient of its own")

    @property
    def needs(self) -> tuple[str, ...]:
        """The names of the attack's inputs."""
        if self.attack is None:
            return ()
        batch = ("model", "x", "y") if self.attack.uses_model_batch else ()
        honest = ("honest_grads",) if self.attack.uses_honest_grads else ()
        return (*batch, *honest, *(("base_grad",) if self.attack.uses_base_grad else ()))

    def prepare_attack_inputs(self, *, x: Any = None, y: Any = None, **overrides: Any) -> dict[str, Any]:
        """Return the attack's inputs. The model and its gradient are this node's own, unless they are given."""
        inputs = {"x": x, "y": y, "model": getattr(self, "model", None), "honest_grads": None, "base_grad": None}
        inputs |= {name: value for name, value in overrides.items() if value is not None}
        if "base_grad" in self.needs and inputs["base_grad"] is None and inputs["model"] is not None:
            inputs["base_grad"] = compute_flat_gradient(inputs["model"], self.criterion, x, y)
        if missing := [name for name in self.needs if inputs[name] is None]:
            raise FederationError(
                f"the attack {self.attack} needs {', '.join(missing)}: give the node a `model` and a next_batch(), and "
                "the attack the honest vectors"
            )
        return {name: inputs[name] for name in self.needs}

    def byzantine_gradient(self, x: Tensor, y: Tensor, honest_grads: Sequence[Tensor] | None = None) -> Tensor:
        """Return the attack's vector for a batch and the honest vectors."""
        assert self.attack is not None
        vector: Tensor = self.attack.apply(**self.prepare_attack_inputs(x=x, y=y, honest_grads=honest_grads))
        return vector

    async def byzantine_gradient_async(self, **overrides: Any) -> Any:
        """Run the pipeline "attack" with the inputs that `prepare_attack_inputs` returns.

        Without that pipeline, call the node's own `byzantine_gradient` in a thread, with the inputs that it names.
        """
        if not self.application.has_pipeline("attack"):
            inputs = _select_arguments(self.byzantine_gradient, {"x": None, "y": None, **overrides})
            return await call_without_blocking(self.byzantine_gradient, **inputs)
        return await self.run_attack(inputs=self.prepare_attack_inputs(**overrides))

    async def run_attack(self, *, inputs: Mapping[str, Any]) -> Any:
        return await self.application.run_attack(inputs=inputs)

    def half_lie(self, honest: Sequence[Tensor], place: int, f: int) -> Tensor | None:
        """Return the model that the node sends in gossip. An attack on gradients becomes a step of its own model."""
        vector = self.lie(honest, place, f)
        if vector is None or self.attack is None or self.attack.uses_honest_grads:
            return vector
        return self.get_parameters() - self.lr * vector

    def adopt(self, model: Tensor) -> None:
        """Set its own model, if it has one."""
        if isinstance(getattr(self, "model", None), nn.Module):
            self.set_parameters(model)


class P2PHonestMixin(ModelOfANode):
    """Gossip methods for a node with `model`, `criterion`, `next_batch` and the aggregator `p2p_agg`."""

    criterion: Any
    lr: float = 0.05
    p2p_agg: Any = "median"
    p2p_pre: Any = None

    def half_step(self) -> Tensor:
        """Return the model after a step on the next batch. The node's model does not change."""
        x, y = self.next_batch()  # type: ignore[attr-defined]
        return self.get_parameters() - self.lr * compute_flat_gradient(self.model, self.criterion, x, y)

    def p2p_half_step(self, lr: float) -> Tensor:
        """Take a step of size `lr`, and return the model."""
        self.lr = lr
        self.set_parameters(self.half_step())
        return self.get_parameters()

    def p2p_aggregate_and_set(self, self_theta_half: Tensor, neighbor_vectors: Sequence[Tensor]) -> None:
        """Set the model to the aggregate of the own and the neighbours' vectors."""
        aggregator = replace_auto(self.p2p_agg, choose_policy(self.p2p_agg, "gossip"), None)
        self.set_parameters(compose_stages(self.p2p_pre, aggregator)([self_theta_half, *neighbor_vectors]))

    get_param_vector = ModelOfANode.get_parameters
    set_param_vector = ModelOfANode.set_parameters


class P2PByzantineMixin:
    """Gossip method for a node with an `attack`."""

    attack: Any

    def p2p_broadcast_vector(
        self, *, neighbor_vectors: Sequence[Tensor] | None = None, like: Tensor | None = None
    ) -> Tensor:
        """Return the attack's vector for neighbours with these vectors, in the dtype and on the device of `like`."""
        vector: Tensor = self.attack.apply(honest_grads=None if neighbor_vectors is None else list(neighbor_vectors))
        return torch.as_tensor(vector) if like is None else vector.to(like)
