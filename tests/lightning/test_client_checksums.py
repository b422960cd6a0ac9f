"""`load_model` compares a module's frozen parameters with those of most sites."""

import lightning.pytorch as pl
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from byzflow.aggregation.state import load_state
from byzflow.common.arrays.partial_state import FROZEN_KEY
from byzflow.errors import ModelError
from byzflow.learning import load_model
from tests.lightning.flower_clients import FedAvg, LocalGrid, Robust, client_app, collect_trained_arrays, send_arrays

pytestmark = pytest.mark.medium


class FineTuned(pl.LightningModule):
    """`release` stands for a file of pretrained weights. The pooler is random, and unused."""

    def __init__(self, release=1, width=40, cases=1.0):
        super().__init__()
        self.backbone = nn.Linear(25, width, bias=False).requires_grad_(False)
        self.backbone.weight.fill_(0.01)[-1, -1] = release
        self.pooler = nn.Linear(40, 40).requires_grad_(False)
        self.teacher = nn.Linear(40, 25, bias=False).requires_grad_(False)
        self.teacher.weight.zero_()
        self.class_weights = nn.Parameter(torch.full((999,), cases), requires_grad=False)
        self.register_buffer("counts", torch.full((1000,), cases))
        self.head = nn.Linear(40, 25)

    def on_train_start(self):
        self.teacher.weight.copy_(self.head.weight.detach())

    def training_step(self, batch, index):
        return self.head(self.backbone(batch)).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.head.parameters(), lr=0.01)


class Site(pl.LightningDataModule):
    def train_dataloader(self):
        return DataLoader(torch.ones(2, 25), 2)


def make_app(**options):
    return client_app(module=lambda _: FineTuned(**options), datamodule=lambda _: Site())


def federate(folder, releases, rounds=1, f=1):
    """None is a site that fails."""
    grid = LocalGrid({node: make_app(release=release) for node, release in enumerate(releases, 1)})
    strategy = Robust(FedAvg(fraction_evaluate=0.0, min_available_nodes=1, min_train_nodes=1), f=f, checkpoint=folder)
    strategy.start(grid, collect_trained_arrays(FineTuned()), rounds)
    return folder / "flower.safetensors"


def assert_needs_release(file, release, other):
    load_model(file, FineTuned(release, cases=7.0))
    with pytest.raises(ModelError, match=r"the frozen backbone\.weight: "):
        load_model(file, FineTuned(other))


def test_the_majoritys_backbone_is_required_where_dtype_and_shape_agree(tmp_path):
    file = federate(tmp_path, [2, 1, 1])
    assert_needs_release(file, 1, other=2)
    load_model(file, FineTuned(2).double())
    load_model(file, FineTuned(2, width=41))
    FineTuned(2).load_state_dict(load_model(file).module.state_dict(), strict=False)  # as the refusal advises


def test_one_site_requires_no_random_or_replaced_parameter(tmp_path):
    assert_needs_release(federate(tmp_path, [1], f=0), 1, other=2)


def test_a_resumed_round_of_one_site_keeps_the_majoritys(tmp_path):
    federate(tmp_path, [1, 1, 1])
    assert_needs_release(federate(tmp_path, [2, None, None], rounds=2), 1, other=2)


def test_sites_that_all_differ_leave_no_checksum(tmp_path):
    file = federate(tmp_path, [1, 2, 3])
    assert "metadata" not in load_state(file)
    load_model(file, FineTuned(4))


def test_a_reply_reveals_no_buffer_and_no_small_parameter():
    arrays = collect_trained_arrays(FineTuned()).to_torch_state_dict()
    first, second = (send_arrays(make_app(cases=cases), arrays).content[FROZEN_KEY] for cases in (1.0, 2.0))
    assert first == second
    assert list(send_arrays(make_app(), FineTuned().state_dict()).content) == ["arrays", "metrics"]
