"""`client_app` with a frozen backbone: only the arrays that the server sends travel."""

from copy import deepcopy
from unittest import mock

import lightning.pytorch as pl
import pytest
import torch
from lightning.pytorch.callbacks import ModelPruning
from lightning.pytorch.plugins.precision import MixedPrecision
from torch import nn
from torch.nn.functional import cross_entropy, linear
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, TensorDataset

from byzflow.errors import FederationError, ModelError
from tests.lightning.flower_clients import (
    ArrayRecord,
    FedAvg,
    LocalGrid,
    Robust,
    client_app,
    collect_trained_arrays,
    read_reply_weights,
    send_arrays,
)

pytestmark = pytest.mark.medium
HEAD = ["head.weight", "head.bias"]
STATISTICS = ["backbone.1.running_mean", "backbone.1.running_var", "backbone.1.num_batches_tracked"]


class FineTuned(pl.LightningModule):
    def __init__(self, is_frozen=True):
        super().__init__()
        with torch.random.fork_rng():
            torch.manual_seed(0)
            self.backbone = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8)).requires_grad_(not is_frozen)
            self.head = nn.Linear(8, 2)

    def training_step(self, batch, index):
        return cross_entropy(self.head(self.backbone(batch[0])), batch[1])

    def validation_step(self, batch, index):
        self.log("loss", self.training_step(batch, index))

    def configure_optimizers(self):
        return torch.optim.SGD(self.head.parameters(), lr=0.5)


class FrozenInSetup(FineTuned):
    def __init__(self):
        super().__init__(is_frozen=False)

    def setup(self, stage):
        self.backbone.requires_grad_(False)


class UnfrozenLater(FineTuned):
    def on_train_epoch_start(self):
        self.backbone.requires_grad_(True)


class WithoutSavedBackbone(FineTuned):
    """The recipe of Lightning's manual."""

    def __init__(self):
        super().__init__(is_frozen=False)
        self.strict_loading = False

    def state_dict(self):
        return {name: array for name, array in super().state_dict().items() if "backbone" not in name}


class Tied(FineTuned):
    def __init__(self):
        super().__init__()
        self.twin = self.head


class Pruned(FineTuned):
    def configure_callbacks(self):
        return ModelPruning("l1_unstructured", [(self.head, "weight")], amount=0)


class WithTeacher(FineTuned):
    def setup(self, stage):
        self.teacher = deepcopy(self.head)

    def teardown(self, stage):
        del self.teacher


class CompiledLater(FineTuned):
    def configure_model(self):
        self.backbone = torch.compile(self.backbone, backend="eager")
        self.head = torch.compile(self.head, backend="eager")


class GrownInSetup(FineTuned):
    def setup(self, stage):
        self.adapter = nn.Linear(2, 2)


class RandomBackbone(FineTuned):
    def __init__(self):
        super().__init__()
        self.backbone[0].reset_parameters()


class RandomBuffer(FineTuned):
    def __init__(self):
        super().__init__()
        self.register_buffer("projection", torch.randn(8, 8))


class WithSpare(FineTuned):
    """A hook builds a random frozen layer. `use` gives the features from those of the backbone."""

    def __init__(self, hook="setup", use=lambda spare, x: x, penalize=lambda parameters: 0):
        super().__init__()
        self.hook, self.use, self.penalize = hook, use, penalize

    def setup(self, stage):
        if self.hook == "setup":
            self.spare = nn.Linear(8, 8).requires_grad_(False)

    def configure_model(self):
        if self.hook == "configure_model":
            self.spare = nn.Linear(8, 8).requires_grad_(False)

    def training_step(self, batch, index):
        scores = self.head(self.use(self.spare, self.backbone(batch[0])))
        return cross_entropy(scores, batch[1]) + 1e-3 * self.penalize(list(self.parameters()))


class RandomButUnused(FineTuned):
    """PEFT keeps the original of a new head, and BERT computes its pooler for every task."""

    def __init__(self):
        super().__init__()
        self.original_head = nn.Linear(8, 2).requires_grad_(False)
        self.pooler = nn.Linear(8, 8).requires_grad_(False)

    def training_step(self, batch, index):
        features = self.backbone(batch[0])
        self.pooler(features)
        return cross_entropy(self.head(features), batch[1])


class RandomTeacher(FineTuned):
    def __init__(self):
        super().__init__()
        self.teacher = nn.Linear(8, 2).requires_grad_(False)

    def on_train_start(self):
        self.teacher.load_state_dict(self.head.state_dict())


class Site(pl.LightningDataModule):
    def train_dataloader(self):
        x = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
        return DataLoader(TensorDataset(x, (x[:, 0] > 0).long()), 8)

    val_dataloader = train_dataloader


def make_app(module=FineTuned, **options):
    return client_app(module=lambda _: module(), datamodule=lambda _: Site(), **options)


def make_arrays(names):
    return {name: array + 1 for name, array in FineTuned().state_dict().items() if name in names}


@pytest.mark.parametrize(
    "module", [FineTuned, FrozenInSetup, WithoutSavedBackbone, Tied, Pruned, WithTeacher, CompiledLater]
)
def test_the_head_alone_trains_as_within_the_whole_model(module):
    head = make_arrays(HEAD)
    whole = read_reply_weights(send_arrays(make_app(), FineTuned().state_dict() | head))
    reply = read_reply_weights(send_arrays(make_app(module), head))
    assert list(reply) == HEAD
    assert all(reply[name].equal(whole[name]) and not reply[name].equal(head[name]) for name in HEAD)
    assert not send_arrays(make_app(module), head, "evaluate").has_error()


@pytest.mark.parametrize(
    ("module", "kind", "missing"),
    [
        (lambda: FineTuned(is_frozen=False), "train", "backbone.0.weight"),
        (lambda: FineTuned(is_frozen=False), "evaluate", "backbone.0.weight"),
        (UnfrozenLater, "train", "backbone.0.weight"),
        (GrownInSetup, "train", "adapter.weight"),
    ],
)
def test_a_missing_trainable_array_is_an_error(module, kind, missing):
    reason = send_arrays(make_app(module), make_arrays(HEAD), kind).error.reason
    assert missing in reason
    assert "strict_loading" in reason


@pytest.mark.parametrize(
    ("module", "options", "name"),
    [
        (RandomBackbone, {}, "backbone.0.bias, backbone.0.weight"),
        (RandomBackbone, {"seed": 0}, "backbone.0.bias, backbone.0.weight"),
        (RandomBuffer, {"trainer": {"precision": "bf16-true"}}, "projection"),
    ],
)
def test_random_frozen_arrays_end_the_run_unless_they_travel(module, options, name):
    grid = LocalGrid(dict.fromkeys([1, 2, 3], make_app(module, **options)))
    with pytest.raises(FederationError, match=f"frozen {name} anew"):
        Robust(FedAvg()).start(grid, collect_trained_arrays(module()), 1)
    assert not send_arrays(make_app(module, **options), module().state_dict()).has_error()


@pytest.mark.parametrize(("names", "count"), [(HEAD + STATISTICS, 3), (FineTuned().state_dict(), 2)])
def test_only_the_first_training_with_unsent_arrays_builds_two_modules(names, count):
    module = mock.Mock(side_effect=FineTuned)
    grid = LocalGrid({1: make_app(module)})
    for _ in range(2):
        read_reply_weights(send_arrays(grid, make_arrays(names)))
    assert module.call_count == count


class WithRandomClassWeights(FineTuned):
    def __init__(self, loss, name):
        super().__init__()
        self.criterion = loss(**{name: torch.ones(2)})

    def setup(self, stage):
        next(self.criterion.buffers()).uniform_(1, 2)  # as if counted in an unseeded split

    def training_step(self, batch, index):
        is_binary = isinstance(self.criterion, nn.BCEWithLogitsLoss)
        targets = torch.eye(2)[batch[1]] if is_binary else batch[1]
        return self.criterion(self.head(self.backbone(batch[0])), targets)


@pytest.mark.parametrize(
    ("loss", "name"),
    [(nn.CrossEntropyLoss, "weight"), (nn.MultiMarginLoss, "weight"), (nn.BCEWithLogitsLoss, "pos_weight")],
)
def test_class_weights_may_follow_a_random_split(loss, name):
    sent = make_arrays(HEAD)
    reply = send_arrays(make_app(lambda: WithRandomClassWeights(loss, name)), sent)
    assert list(reply.content["arrays"]) == HEAD


def write_into_view(spare, x):
    features = torch.zeros(len(x), 8)
    features[:, :4].copy_(spare(x)[:, :4])
    return features


USES = {
    "call": lambda spare, x: spare(x),
    "linear": lambda spare, x: linear(x, spare.weight),
    "no_grad": torch.no_grad()(lambda spare, x: x @ spare.weight.data.T),
    "lookup": lambda spare, x: spare.weight[x.argmax(1)],
    "scale": lambda spare, x: x / spare.weight.norm(),
    "view": write_into_view,
    "numpy": lambda spare, x: torch.from_numpy(x.numpy() @ spare.weight.numpy()),
}
PENALTIES = {
    "squares": lambda parameters: sum((p * p).sum() for p in parameters),
    "norms": lambda parameters: torch.stack([p.norm() for p in parameters]).sum(),
    "vector": lambda parameters: parameters_to_vector(parameters).norm(),
}


@pytest.mark.parametrize(("hook", "use"), [("configure_model", "call"), *(("setup", use) for use in USES)])
def test_a_random_layer_of_a_hook_is_refused_however_it_is_read(hook, use):
    grid = LocalGrid({1: make_app(lambda: WithSpare(hook, USES[use]))})
    for _ in range(2):
        assert "spare.weight anew" in send_arrays(grid, make_arrays(HEAD + STATISTICS)).error.reason


def test_the_check_of_frozen_arrays_shows_no_failure_to_loggers_and_callbacks(tmp_path):
    events = []

    class Watch(pl.Callback):
        def on_exception(self, trainer, module, error):
            events.append(error)

    class Logger(pl.loggers.CSVLogger):
        def finalize(self, status):
            events.append(status)

    app = make_app(FineTuned, trainer=lambda _: {"callbacks": [Watch()], "logger": Logger(tmp_path)})
    read_reply_weights(send_arrays(app, make_arrays(HEAD + STATISTICS)))
    assert set(events) == {"success"}


@pytest.mark.parametrize("hook", ["setup", "on_fit_start", "on_train_start", "on_train_epoch_start"])
def test_a_random_layer_is_refused_if_a_hook_keeps_its_features(hook):
    class Caching(RandomButUnused):
        validation_step = RandomButUnused.training_step

        def training_step(self, batch, index):
            return cross_entropy(self.head(self.features), batch[1])

    def train(select):
        def cache(module, *_, **__):
            features = module.backbone(torch.eye(4).repeat(2, 1))
            module.features = select(features, module.pooler(features))

        app = make_app(type("Caching", (Caching,), {hook: cache}), trainer={"num_sanity_val_steps": 1})
        return send_arrays(app, make_arrays(HEAD + STATISTICS))

    assert "frozen pooler.bias, pooler.weight anew" in train(lambda features, pooled: pooled).error.reason
    read_reply_weights(train(lambda features, pooled: features))


def test_a_random_layer_is_refused_without_lightnings_backward():
    class Manual(WithSpare):
        automatic_optimization = False

        def training_step(self, batch, index):
            super().training_step(batch, index).backward()

    assert (
        "spare.weight anew" in send_arrays(make_app(lambda: Manual(use=USES["call"])), make_arrays(HEAD)).error.reason
    )


@pytest.mark.parametrize("penalty", PENALTIES)
def test_a_penalty_or_a_dtype_is_no_use_of_a_random_layer(penalty):
    app = make_app(lambda: WithSpare(use=lambda spare, x: x.to(spare.weight), penalize=PENALTIES[penalty]))
    assert list(read_reply_weights(send_arrays(app, make_arrays(HEAD)))) == HEAD


def test_the_check_lets_a_higher_order_operator_run():
    app = make_app(lambda: WithSpare(use=lambda _, x: torch.cond(x.sum() > 0, torch.sin, torch.cos, (x,))))
    assert list(read_reply_weights(send_arrays(app, make_arrays(HEAD)))) == HEAD


def test_an_overflow_is_not_blamed_on_an_unused_layer():
    class Overflowing(RandomButUnused):
        def on_after_backward(self):
            self.head.bias.grad.fill_(torch.nan)

    plugin = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu"))
    head = make_arrays(HEAD)
    reply = send_arrays(make_app(Overflowing, trainer={"plugins": [plugin], "limit_val_batches": 0}), head)
    torch.testing.assert_close(read_reply_weights(reply), head)  # the scaler has skipped each step


def test_a_layer_that_follows_the_seed_of_the_datamodule_is_not_random():
    class SeededSite(Site):
        def setup(self, stage):
            torch.manual_seed(0)

    app = client_app(module=lambda _: WithSpare(use=USES["call"]), datamodule=lambda _: SeededSite())
    assert not send_arrays(app, make_arrays(HEAD)).has_error()


def test_the_check_changes_no_seeded_training():
    grid = LocalGrid({1: make_app(lambda: WithSpare(use=lambda _, x: x + torch.randn_like(x)), seed=0)})
    checked, unchecked = (read_reply_weights(send_arrays(grid, make_arrays(HEAD))) for _ in range(2))
    torch.testing.assert_close(checked, unchecked, rtol=0, atol=0)


def make_module_of_round(_, config):
    module = FineTuned()
    module.backbone[0].bias.fill_(config["server-round"])
    return module


@pytest.mark.parametrize(
    "module", [lambda _: FineTuned(), lambda _: RandomTeacher(), lambda _: RandomButUnused(), make_module_of_round]
)
def test_frozen_arrays_may_be_loaded_copied_unused_or_set_for_each_round(module):
    grid = LocalGrid({1: client_app(module=module, datamodule=lambda _: Site())})
    for server_round in (1, 2):
        for kind in ("train", "evaluate"):
            reply = send_arrays(grid, make_arrays(HEAD + STATISTICS), kind, server_round)
            assert not reply.has_error(), reply.error.reason


@pytest.mark.parametrize("buffers", ["send", "local"])
def test_a_module_that_a_hook_compiles_keeps_the_names_of_the_server(buffers, caplog):
    def train(module):
        grid = LocalGrid({1: make_app(module, buffers=buffers)})
        first = read_reply_weights(send_arrays(grid, FineTuned().state_dict()))
        return read_reply_weights(send_arrays(grid, first, server_round=2))

    torch.testing.assert_close(train(CompiledLater), train(FineTuned))
    assert "changes are lost" not in caplog.text


def test_an_unknown_array_is_an_error_unless_the_module_allows_it():
    arrays = make_arrays(HEAD) | {"other": torch.ones(1)}
    assert "no array other" in send_arrays(make_app(), arrays).error.reason
    assert list(read_reply_weights(send_arrays(make_app(WithoutSavedBackbone), arrays))) == HEAD


@pytest.mark.parametrize(
    ("names", "buffers", "warns"), [(HEAD, "send", True), (HEAD, "local", False), (HEAD + STATISTICS, "send", False)]
)
def test_statistics_that_get_lost_give_a_warning(names, buffers, warns, caplog):
    reply = read_reply_weights(send_arrays(make_app(buffers=buffers), make_arrays(names)))
    assert reply.keys() == set(names)
    assert ("changes backbone.1.running_mean" in caplog.text) == warns


@pytest.mark.parametrize(("precision", "deltas"), [("32-true", False), ("bf16-true", False), ("32-true", True)])
def test_the_server_may_name_the_trained_arrays_of_a_whole_model(precision, deltas):
    start = FineTuned().state_dict()
    grid = LocalGrid(dict.fromkeys([1, 2, 3], make_app(trainer={"precision": precision}, deltas=deltas)))
    strategy = Robust(FedAvg(fraction_evaluate=0.0), trained=("head.*",))
    end = strategy.start(grid, ArrayRecord(start), 1).arrays.to_torch_state_dict()
    assert not strategy.audit[0].rejected
    assert [name for name in start if not end[name].equal(start[name])] == HEAD


def test_the_first_model_has_the_trainable_arrays_and_the_statistics():
    assert list(collect_trained_arrays(FineTuned())) == STATISTICS + HEAD
    assert list(collect_trained_arrays(Tied()))[-2:] == ["twin.weight", "twin.bias"]
    assert collect_trained_arrays(FineTuned().bfloat16())["head.bias"].dtype == "float32"
    with pytest.raises(ModelError, match="no parameter that requires a gradient"):
        collect_trained_arrays(FineTuned().requires_grad_(False))
    with pytest.raises(ModelError, match="class FineTuned"):
        collect_trained_arrays(FineTuned)
