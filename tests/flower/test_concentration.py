"""Under a rule that weighs whole updates, a concentrated one gets one warning. Honest training gets none."""

from collections.abc import Callable
from copy import deepcopy
from typing import Any

import numpy as np
import pytest
import torch
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from torch import Tensor, nn

import byzflow
from byzflow.aggregation.monitor.concentration import describe_concentration
from byzflow.aggregation.monitor.update_warnings import ROUNDS_BETWEEN_CHECKS
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.peers.network.messages import Heard
from byzflow.rows import Rows
from byzflow_flower import LocalGrid, Robust
from tests.flower.federation import make_reply, to_numpy, to_record

SIZE = 20_000
WARNING = "is concentrated on about"


def make_updates_with_one_concentrated(n: int = 5) -> Tensor:
    """Return updates as Adam makes them. Row 1 adds its own length to ten weights."""
    updates = 1e-3 * torch.randn(n, SIZE, generator=torch.Generator().manual_seed(0)).sign()
    updates[1, -10:] += updates[1].norm() / 10**0.5
    return updates


def get_concentration_warning(updates: Tensor, aggregator: str = "bounded_mean") -> str:
    operator = byzflow.parse(aggregator, f=1)
    return describe_concentration(operator, range(len(updates)), lambda: Rows.of(updates))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("aggregator", "options", "count"),
    [
        ("bounded_mean", {}, 1),
        ("arc | caf", {}, 1),
        ("bounded_mean", {"per_layer": True}, 1),
        ("auto", {}, 0),
        ("trimmed_mean", {}, 0),
    ],
)
def test_flower_warns_once_and_changes_nothing(aggregator: Any, options: Any, count: int, caplog: Any) -> None:
    updates, app = make_updates_with_one_concentrated().numpy(), ClientApp()

    @app.train()
    def handle_train(message: Any, context: Any) -> Any:
        sent = to_numpy(message.content["arrays"])["w"]
        return make_reply(message, {"w": sent + updates[context.node_id - 10]}, {"num-examples": 1})

    def train_model(**more: Any) -> np.ndarray:
        strategy = Robust(FedAvg(fraction_evaluate=0.0), aggregator, f=1, **options, **more)
        grid, model = LocalGrid(dict.fromkeys(range(10, 15), app)), to_record({"w": np.ones(SIZE, np.float32)})
        return to_numpy(strategy.start(grid, model, num_rounds=ROUNDS_BETWEEN_CHECKS + 1).arrays)["w"]

    np.testing.assert_allclose(train_model(), train_model(audit=False), rtol=1e-6)
    assert caplog.text.count(WARNING) == caplog.text.count(f"node 11 {WARNING}") == count
    assert caplog.text.count('use the aggregator "auto"') == count


def test_a_federation_finds_an_attack_that_begins_late(caplog: Any) -> None:
    server, updates = NodeAggregator(byzflow.parse("arc | caf", f=1), 1), make_updates_with_one_concentrated(11)
    honest_updates = {f"site-{row}": update.clamp(-1e-3, 1e-3) for row, update in enumerate(updates)}
    attack = Heard(honest_updates | {"site-9": updates[1], "site-0": torch.full((SIZE,), torch.nan)})
    server.preview(attack)
    server.aggregate(Heard(honest_updates))
    assert WARNING not in caplog.text
    for _ in range(2 * ROUNDS_BETWEEN_CHECKS):
        server.aggregate(attack)
    assert caplog.text.count(WARNING) == caplog.text.count(f"node site-9 {WARNING}") == 1


def test_short_sparse_long_and_empty_updates_are_not_concentrated() -> None:
    updates = make_updates_with_one_concentrated()
    assert "node 1 " in get_concentration_warning(updates)
    assert not get_concentration_warning(updates[:, -1000:])
    honest = updates[0]
    for row in (honest * (torch.arange(SIZE) < 50), 1000 * honest, 0 * honest, 1e38 * honest.sign()):
        updates[1] = row
        assert not get_concentration_warning(updates)
    assert not get_concentration_warning(torch.zeros(5, SIZE))


def draw_feature_batch(site: int) -> tuple[Tensor, Tensor]:
    y = (site + torch.randint(2, (16,))) % 6
    return torch.randn(16, 100) + nn.functional.one_hot(y, 100), y


def draw_token_batch(site: int) -> tuple[Tensor, Tensor]:
    tokens = 400 * site + torch.randint(10 if site == 0 else 400, (2 if site == 0 else 16, 20))
    return tokens, tokens[:, 0] % 6


def make_mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(100, 200), nn.ReLU(), nn.Linear(200, 6))


def make_embedding() -> nn.Module:
    return nn.Sequential(nn.EmbeddingBag(2000, 32), nn.Linear(32, 6))


@pytest.mark.medium
@pytest.mark.parametrize(("optimizer", "lr"), [(torch.optim.SGD, 0.1), (torch.optim.Adam, 1e-3)])
@pytest.mark.parametrize(
    ("make_model", "draw"),
    [(make_mlp, draw_feature_batch), (make_embedding, draw_token_batch)],
    ids=["make_mlp-draw_classes", "make_embedding-draw_words"],
)
def test_unlike_honest_sites_get_no_warning(optimizer: Any, lr: float, make_model: Any, draw: Callable) -> None:
    torch.manual_seed(0)
    model = make_model()
    for _ in range(4):
        start, updates = nn.utils.parameters_to_vector(model.parameters()).detach(), []
        for site in range(5):
            local = deepcopy(model)
            steps = optimizer(local.parameters(), lr)
            for x, y in map(draw, [site] * 2):
                steps.zero_grad()
                nn.functional.cross_entropy(local(x), y).backward()
                steps.step()
            updates.append(nn.utils.parameters_to_vector(local.parameters()).detach() - start)
        assert not get_concentration_warning(torch.stack(updates))
        nn.utils.vector_to_parameters(start + sum(updates) / 5, model.parameters())
