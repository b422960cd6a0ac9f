"""ByzPy's node applications: named pipelines, their worker pools, and the nodes that use them."""

import asyncio
import threading
import time
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from byzflow.actors import ActorPoolConfig, SubTask
from byzflow.errors import FederationError, GraphError, SpecError
from byzflow.graph import make_single_operator_graph
from byzflow_attacks.poisoned_data import label_flip
from byzflow_compat.byzpy.applications import ByzantineNodeApplication, HonestNodeApplication, NodeApplication
from byzflow_compat.byzpy.custom import Attack
from byzflow_compat.byzpy.nodes import DistributedByzantineNode, DistributedHonestNode
from byzflow_compat.byzpy.runners import ParameterServer
from byzflow_compat.byzpy.steps import RemoteCallableOp

POOL = [ActorPoolConfig("thread:", count=2)]


def square_value(x: Any) -> Any:
    return x * x


def make_square_application(pool: Any = None, kind: type[NodeApplication] = NodeApplication) -> Any:
    app = kind(name="node0", actor_pool=pool)
    operator = RemoteCallableOp(square_value)
    app.register_pipeline("square", make_single_operator_graph(node_name="out", operator=operator, input_keys=("x",)))
    return app


@pytest.mark.slow
@pytest.mark.parametrize("pool", [None, POOL, [ActorPoolConfig("process:")]])
def test_fifty_pipelines_run_concurrently(pool: Any) -> None:

    async def main() -> None:
        app = make_square_application(pool)
        results = await asyncio.gather(*(app.run_pipeline("square", {"x": k}) for k in range(50)))
        assert results == [{"out": k * k} for k in range(50)]
        await app.shutdown()
        await app.shutdown()

    asyncio.run(main())


def test_pipeline_names_are_checked() -> None:
    app = make_square_application()
    assert app.list_pipelines() == ("square",)
    assert app.has_pipeline("square")
    with pytest.raises(GraphError, match=r"no pipeline 'sqare'.*mean square"):
        app.run_pipeline_sync("sqare", {})
    with pytest.raises(GraphError, match="known: square"):
        app.run_pipeline_sync("aggregate", {})
    with pytest.raises(GraphError, match="missing graph inputs: x"):
        app.run_pipeline_sync("square", {})
    with pytest.raises(GraphError, match="has a pipeline 'square' already"):
        app.register_pipeline(
            "square", make_single_operator_graph(node_name="a", operator=square_value, input_keys=("x",))
        )
    asyncio.run(app.shutdown())


def test_steps_get_the_metadata_of_node_and_pipeline() -> None:
    from byzflow.graph import Operator

    class MetadataOperator(Operator):
        def compute(self, inputs: Any, *, context: Any) -> Any:
            return dict(context.metadata)

    app = NodeApplication(name="a", metadata={"colour": "red", "rank": 1})
    graph = make_single_operator_graph(node_name="c", operator=MetadataOperator(), input_keys=())
    app.register_pipeline("c", graph, metadata={"rank": 2})
    metadata = asyncio.run(app.run_pipeline("c", metadata={"round": 3}))["c"]
    assert metadata == {"node": "a", "pipeline": "c", "colour": "red", "rank": 2, "round": 3}


def test_the_names_of_honest_and_byzantine_nodes() -> None:
    honest = HonestNodeApplication(name="h")
    rows = [torch.tensor([float(k)]) for k in range(5)]
    median = make_single_operator_graph(node_name="m", operator="median", input_keys=("gradients",))
    honest.register_pipeline("aggregate", median)
    step = make_single_operator_graph(node_name="g", operator=lambda x, y: x + y, input_keys=("x", "y"))
    honest.register_pipeline("honest_gradient", step)
    attacker = ByzantineNodeApplication(name="b")
    attack = make_single_operator_graph(node_name="a", operator="ipm(f=1, tau=1)", input_keys=("honest_grads",))
    attacker.register_pipeline("attack", attack)

    async def main() -> None:
        assert (await honest.aggregate(gradients=rows)).item() == 2
        assert await honest.honest_gradient({"x": 1, "y": 2}) == 3
        assert torch.equal(await attacker.run_attack(inputs={"honest_grads": rows}), torch.tensor([-2.0]))

    asyncio.run(main())
    assert honest.aggregate_sync(gradients=rows).item() == 2
    assert honest.honest_gradient_sync({"x": 1, "y": 2}) == 3
    assert attacker.run_attack_sync(inputs={"honest_grads": rows}).shape == (1,)
    for app in (honest, attacker):
        asyncio.run(app.shutdown())


def compute_gradient(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    with torch.enable_grad():
        gradients = torch.autograd.grad(nn.functional.cross_entropy(model(x), y), list(model.parameters()))
    return torch.cat([gradient.flatten() for gradient in gradients])


class LinearHonestNode(DistributedHonestNode):
    def __init__(self, seed: int = 0, **settings: Any) -> None:
        super().__init__(**settings)
        torch.manual_seed(0)
        self.model = nn.Linear(3, 2)
        self.generator = torch.Generator().manual_seed(seed)

    def next_batch(self) -> tuple[Tensor, Tensor]:
        y = torch.arange(8) % 2
        return torch.randn(8, 3, generator=self.generator) + y[:, None], y

    def local_honest_gradient(self, *, x: Tensor, y: Tensor) -> Tensor:
        return compute_gradient(self.model, x, y)

    def apply_server_gradient(self, gradient: Tensor) -> None:
        self.set_parameters(self.get_parameters() - 0.5 * gradient)


class LabelFlipAttack(Attack):
    uses_model_batch = True

    def apply(self, *, model: Any = None, x: Any = None, y: Any = None, **others: Any) -> Any:
        return compute_gradient(model, x, label_flip(y, 2))


class LinearByzantineNode(DistributedByzantineNode):
    def __init__(self, attack: Any, trains: bool = True) -> None:
        super().__init__(attack=attack, actor_pool=POOL)
        if trains:
            honest_node = LinearHonestNode(5)
            self.model, self.next_batch = honest_node.model, honest_node.next_batch  # type: ignore[method-assign]


@pytest.mark.parametrize(
    ("attack", "needs"),
    [
        ("ipm", ("honest_grads",)),
        ("sign_flip(f=1, knowledge=own)", ("base_grad",)),
        (LabelFlipAttack(), ("model", "x", "y")),
    ],
)
def test_attack_flags_choose_the_inputs(attack: Any, needs: tuple[str, ...]) -> None:
    async def main() -> None:
        attacker = LinearByzantineNode(attack)
        assert attacker.needs == needs
        honest = [LinearHonestNode(k, actor_pool=POOL) for k in range(3)]
        async with ParameterServer(honest, [attacker], "median", f=1) as server:
            for _ in range(3):
                assert (await server.round()).shape == (8,)
                assert not server.report.errors
                assert set(server.report.digests.values()) == {(0, 1, 2)}
        for node in (*honest, attacker):
            await node.shutdown_distributed()

    asyncio.run(main())


def test_missing_attack_inputs_are_named() -> None:
    attacker = LinearByzantineNode("sign_flip(f=1, knowledge=own)", trains=False)
    with pytest.raises(FederationError, match=r"needs base_grad.*`model`"):
        attacker.byzantine_gradient(torch.empty(0), torch.empty(0))
    with pytest.raises(FederationError, match="needs honest_grads"):
        LinearByzantineNode("ipm").byzantine_gradient(torch.empty(0), torch.empty(0))
    with pytest.raises(FederationError, match=r"needs an attack.*byzantine_gradient"):
        LinearByzantineNode(None)
    with pytest.raises(SpecError, match="is not an attack"):
        LinearByzantineNode("median")


def test_a_byzantine_gradient_of_ones_own_needs_no_attack() -> None:
    class TriplingAttacker(DistributedByzantineNode):
        def byzantine_gradient(self, x: Any, y: Any, honest_grads: Any = None) -> Tensor:
            return 3 * honest_grads[0]

    assert TriplingAttacker().byzantine_gradient_for_next_batch([torch.ones(2)]).tolist() == [3.0, 3.0]


def test_a_run_ends_the_pools_of_its_nodes() -> None:
    def list_new_threads() -> list[threading.Thread]:
        return [thread for thread in set(threading.enumerate()) - before if thread.name.startswith("byzflow-")]

    async def main() -> None:
        nodes: list[Any] = [LinearHonestNode(0, actor_pool=POOL), LinearHonestNode(1, actor_pool=POOL)]
        server = ParameterServer(nodes, [LinearByzantineNode("ipm")])
        await nodes[0].pool.run_subtask(SubTask(abs, (1,)))
        assert list_new_threads()
        await server.shutdown()

    before = set(threading.enumerate())  # threads of other tests may still end
    asyncio.run(main())
    deadline = time.monotonic() + 300
    while list_new_threads():  # an idle thread ends soon after its worker
        assert time.monotonic() < deadline
        time.sleep(0.01)
