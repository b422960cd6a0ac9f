"""Three Trainers with `RobustGossip`, with ordinary modules, settings and callbacks."""

import logging
import math
import pickle
from itertools import product

import pytest
import torch
from lightning.pytorch import callbacks
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from byzflow import make_verdict
from byzflow.errors import ModelError
from byzflow_lightning import RobustGossip
from tests.federation.loop_peers import are_equal, flatten_model
from tests.lightning import gossip_sites as sites
from tests.lightning.gossip_sites import fit_sites, make_batches, make_modules
from tests.tiers import weekly_case

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.medium]  # Lightning's advice and deprecations


def list_warnings(caplog):
    records = [record for record in caplog.records if record.name == "byzflow"]
    return [record.getMessage() for record in records if record.levelno >= logging.WARNING]


def count_rounds(results):
    return [make_verdict(gossip).last_round for _, gossip in results]


MODULES = "Plain", "Normalized", "Permuted", "Tied", "Adapted", "Manual", "Taught", "Personal"
SETTINGS = {
    "epochs": {},
    "every_3_steps": {"gossip": {"every_n_steps": 3}},
    "max_steps": {"gossip": {"every_n_steps": 5}, "max_steps": 14},
    "half_epochs": {"val_check_interval": 0.5, "num_sanity_val_steps": 1},
    "accumulation": {"accumulate_grad_batches": 2, "gradient_clip_val": 2.0, "max_epochs": 8},
    "bfloat16": {"precision": "bf16-mixed"},
    "limits": {"limit_train_batches": 3, "check_val_every_n_epoch": 2},
    "sizes": {"gossip": {"sizes": [1, 1, 1]}},
}
CALLBACKS = {
    "best": lambda folder: callbacks.ModelCheckpoint(folder, monitor="loss"),
    "step_checkpoints": lambda folder: callbacks.ModelCheckpoint(folder, every_n_train_steps=3, save_last=True),
    "early_stopping": lambda folder: callbacks.EarlyStopping("loss", stopping_threshold=0.1),
    "ema": lambda folder: callbacks.EMAWeightAveraging(decay=0.5),
    "averaging": lambda folder: callbacks.WeightAveraging(),
    "swa": lambda folder: callbacks.StochasticWeightAveraging(0.05, swa_epoch_start=3),
    "timer": lambda folder: callbacks.Timer("00:01:00:00"),
    "on_exception": lambda folder: callbacks.OnExceptionCheckpoint(folder),
}
EXPECTED_WARNINGS = {"Taught": 'local=["teacher.*"]', "Personal": 'local=["offsets.*"]'}


def draw_pairs():
    """Return a Latin square, which has each pair of values once. Eight cases with all values are not weekly."""
    cases = []
    for (row, module), (column, setting) in product(enumerate(MODULES), enumerate(SETTINGS)):
        callback = list(CALLBACKS)[(row + column) % len(CALLBACKS)]
        is_unsupported = module == "Manual" and (setting == "accumulation" or callback in ("ema", "averaging", "swa"))
        if not is_unsupported:  # Lightning itself counts no step of a plain optimizer
            case = module, setting, callback
            cases.append(case if column == (2 * row + row // 4) % len(SETTINGS) else weekly_case(*case))
    return cases


@pytest.mark.parametrize(("kind", "setting", "callback"), draw_pairs())
def test_healthy_peers_end_with_one_model_near_the_plain_mean(kind, setting, callback, tmp_path, caplog):
    def fit(name, **options):
        modules = make_modules(getattr(sites, kind))
        settings = SETTINGS[setting] | {"gossip": SETTINGS[setting].get("gossip", {}) | options}
        fit_sites(modules, lambda index: [CALLBACKS[callback](tmp_path / f"{name}{index}")], **settings)
        return modules

    modules = fit("robust", local=[] if kind == "Personal" else None)
    warnings = list_warnings(caplog)
    if kind in EXPECTED_WARNINGS:
        assert sum(EXPECTED_WARNINGS[kind] in line for line in warnings) == 3
        return
    agrees_after_hooks = callback in ("early_stopping", "ema", "averaging", "swa")
    if kind == "Normalized" and not agrees_after_hooks:  # its last hook changes the statistics, which then stay
        assert ["running_mean" in line for line in warnings] == [True] * 3
        for module in modules[1:]:
            torch.testing.assert_close(list(module.parameters()), list(modules[0].parameters()), rtol=0, atol=0)
    else:
        assert warnings == []
        assert are_equal(modules)
    batch = torch.cat(make_batches(10))
    untrained, robust, plain = (
        module.float().eval().compute_loss(batch).item()
        for module in (make_modules(getattr(sites, kind))[0], modules[0], fit("mean", aggregator="mean")[0])
    )
    assert robust < untrained / 3
    assert abs(robust - plain) < untrained / 30


def test_a_head_for_each_site_needs_local():
    with pytest.raises(ModelError, match=r'local=\["offsets.\*"\]'):
        fit_sites(make_modules(sites.Personal))
    modules = make_modules(sites.Personal)
    fit_sites(modules, gossip={"local": ["offsets.*"]})
    assert all(module.offsets[module.index] != 0 for module in modules)


@pytest.mark.parametrize(("every_n_steps", "rounds"), [(None, 4), (3, 6)])
def test_a_plain_optimizer_mixes_like_a_counted_one(every_n_steps, rounds):
    manual, automatic = make_modules(sites.Manual), make_modules(sites.Plain)
    for modules in manual, automatic:
        assert count_rounds(fit_sites(modules, gossip={"every_n_steps": every_n_steps})) == [rounds] * 3
    assert are_equal([manual[0], automatic[0]])


def test_batches_that_accumulate_by_hand_are_no_steps():
    class Accumulating(sites.Manual):
        def training_step(self, batch, batch_idx):
            if batch_idx % 2:
                super().training_step(batch, batch_idx)

    assert count_rounds(fit_sites(make_modules(Accumulating), gossip={"every_n_steps": 4})) == [2] * 3


@pytest.mark.parametrize("has_average", [False, True])
def test_validation_and_best_checkpoints_between_mixes_get_a_common_model(has_average, tmp_path):
    def make_callbacks(index):
        options = {"monitor": "loss", "save_top_k": -1, "save_weights_only": not has_average}
        checkpoint = callbacks.ModelCheckpoint(tmp_path / str(index), "{step}", **options)
        return [checkpoint, callbacks.EMAWeightAveraging(decay=0.5)] if has_average else [checkpoint]

    modules = make_modules(sites.Tied)
    fit_sites(modules, make_callbacks, {"aggregator": "mean"}, val_check_interval=2)
    torch.testing.assert_close(modules[0].validated, modules[1].validated)
    for step in 2, 6, 10:
        first, second = (torch.load(tmp_path / site / f"step={step}.ckpt")["state_dict"] for site in "01")
        torch.testing.assert_close(first, second)


def test_validation_and_checkpoints_between_mixes_get_the_own_model_on_request(tmp_path, caplog):
    trained, validated = [], []
    note = callbacks.LambdaCallback(
        on_train_batch_end=lambda _, module, *rest: trained.append(flatten_model(module)),
        on_validation_batch_end=lambda _, module, *rest: validated.append(flatten_model(module)),
    )
    first_site = [note, callbacks.ModelCheckpoint(tmp_path, "{step}", save_top_k=-1, every_n_train_steps=2)]
    settings = {"gossip": {"between_mixes": "own"}, "val_check_interval": 1, "max_epochs": 1}
    fit_sites(make_modules(sites.Plain), lambda index: [] if index else first_site, **settings)
    torch.testing.assert_close(validated, trained)
    assert torch.equal(flatten_model(sites.Plain.load_from_checkpoint(tmp_path / "step=2.ckpt")), trained[1])
    assert "byzflow_unmixed_model" not in torch.load(tmp_path / "step=2.ckpt")
    assert list_warnings(caplog) == []


def make_stopper(min_delta):
    return callbacks.EarlyStopping("loss", min_delta, patience=2, check_on_train_epoch_end=False)


def test_validation_between_mixes_changes_neither_the_training_nor_its_length():
    often, usual = make_modules(sites.Normalized), make_modules(sites.Normalized)
    results = fit_sites(often, lambda index: [make_stopper(0)], val_check_interval=1)
    fit_sites(usual)
    assert count_rounds(results) == [4] * 3
    assert are_equal([often[0], usual[0]])


def test_a_hook_that_undoes_its_change_after_validation_loses_no_training():
    scale = callbacks.LambdaCallback(on_validation_start=lambda trainer, module: module.head.weight.data.mul_(0.3))
    scale.on_validation_end = lambda trainer, module: module.head.weight.data.div_(0.3)
    often, usual = make_modules(sites.Plain), make_modules(sites.Plain)
    fit_sites(often, lambda index: [scale] if index != 1 else [], val_check_interval=2)
    fit_sites(usual)
    torch.testing.assert_close(flatten_model(often[0]).float(), flatten_model(usual[0]).float())


def test_a_forward_pass_that_changes_the_weights_loses_no_training():
    clip = callbacks.LambdaCallback(on_validation_batch_end=lambda _, module, *rest: module.head.weight.data.mul_(0.9))
    often, usual = make_modules(sites.Plain), make_modules(sites.Plain)
    fit_sites(often, lambda index: [clip], val_check_interval=3)
    fit_sites(usual, limit_val_batches=0)
    assert are_equal([often[0], usual[0]])


@pytest.mark.parametrize("hook", ["on_validation_start", "on_validation_epoch_start", "on_validation_end"])
def test_a_hook_that_changes_the_validated_weights_loses_no_training_in_silence(hook, caplog):
    shrink = callbacks.LambdaCallback(**{hook: lambda _, module: module.head.weight.data.mul_(0.9)})
    often, usual = make_modules(sites.Plain), make_modules(sites.Plain)
    fit_sites(often, lambda index: [shrink], val_check_interval=3)
    fit_sites(usual, limit_val_batches=0)
    assert are_equal([often[0], usual[0]]) == hook.endswith("start")
    assert caplog.text.count("without the steps since the last mix") == (0 if hook.endswith("start") else 3)


@pytest.mark.parametrize(("is_repeat", "bad_epochs"), [(True, 0), (False, 11)])
def test_a_plateau_scheduler_that_is_stepped_by_hand_counts_only_new_values(is_repeat, bad_epochs):
    class Scheduled(sites.Manual):
        def configure_optimizers(self):
            optimizer = super().configure_optimizers()
            return {"optimizer": optimizer, "lr_scheduler": ReduceLROnPlateau(optimizer, patience=99)}

        def on_validation_epoch_end(self):
            if self.current_epoch < 3:
                self.lr_schedulers().step(self.trainer.callback_metrics["loss"] if is_repeat else len(self.validated))

    modules = make_modules(Scheduled)
    fit_sites(modules, gossip={"every_n_steps": 99}, val_check_interval=1)
    scheduler = modules[0].lr_schedulers()
    assert (scheduler.num_bad_epochs, scheduler.last_epoch) == (bad_epochs, 12)


@pytest.mark.parametrize(("is_repeat", "bad_epochs"), [(True, 0), (False, 2)])
def test_a_metric_from_the_end_of_an_epoch_counts_if_its_value_is_new(is_repeat, bad_epochs):
    class Scheduled(sites.Plain):
        def configure_optimizers(self):
            optimizer = super().configure_optimizers()
            config = {"scheduler": ReduceLROnPlateau(optimizer, patience=99), "monitor": "mean"}
            return {"optimizer": optimizer, "lr_scheduler": config}

        def on_train_epoch_end(self):
            self.log("mean", self.trainer.callback_metrics["loss"] if is_repeat else float(self.current_epoch))

        def on_train_epoch_start(self):
            self.counts = self.lr_schedulers().num_bad_epochs, self.trainer.early_stopping_callback.wait_count

    modules = make_modules(Scheduled)
    fit_sites(modules, lambda index: [callbacks.EarlyStopping("mean", patience=99)], gossip={"every_n_steps": 99})
    assert modules[0].counts == (bad_epochs, bad_epochs)


def test_a_warm_up_goes_on_while_its_plateau_scheduler_counts_no_repeat():
    class WarmUp(LRScheduler):
        def __init__(self, optimizer):
            self.optimizer = optimizer
            self.plateau = ReduceLROnPlateau(optimizer, patience=99)
            self.bad_epochs = []

        def step(self, metric):
            self.plateau.step(metric)
            self.bad_epochs.append(self.plateau.num_bad_epochs)

    class Scheduled(sites.Plain):
        def configure_optimizers(self):
            optimizer = super().configure_optimizers()
            config = {"scheduler": WarmUp(optimizer), "monitor": "loss", "reduce_on_plateau": True}
            return {"optimizer": optimizer, "lr_scheduler": config}

    modules = make_modules(Scheduled)
    fit_sites(modules, gossip={"every_n_steps": 99})
    assert modules[0].lr_schedulers().bad_epochs == [0] * 4


def test_a_subclass_keeps_its_own_names_of_attributes_and_arguments(monkeypatch):
    class Recording(RobustGossip):
        def setup(self, trainer, module, stage):
            self._saved = []

        def on_fit_end(self, trainer, module):
            self._saved.append(module.index)

    class Derived(Recording):
        def on_fit_end(self, trainer, module):
            super().on_fit_end(trainer=trainer, module=module)

    monkeypatch.setattr(sites, "RobustGossip", Derived)
    results = fit_sites(make_modules(sites.Plain), max_epochs=1)
    assert [vars(gossip)["_saved"] for _, gossip in results] == [[0], [1], [2]]


def test_an_earlier_callback_gets_the_validated_model_at_the_end_of_an_epoch():
    def compare(trainer, module):
        is_validated[module.index].append(module.head.weight.equal(module.validated[-1]))

    is_validated = [], [], []
    keeper = callbacks.LambdaCallback(on_train_epoch_end=compare)
    often, usual = make_modules(sites.Plain), make_modules(sites.Plain)
    fit_sites(often, lambda index: [keeper], gossip={"every_n_steps": 5})
    fit_sites(usual, gossip={"every_n_steps": 5}, limit_val_batches=0)
    assert is_validated[0][:3] == [False] * 3
    assert is_validated[1][:3] == [True] * 3
    assert are_equal([often[1], usual[1]])


def test_a_buffer_that_validation_sets_is_kept(caplog):
    class Calibrated(sites.Plain):
        def on_validation_epoch_end(self):
            self.threshold.fill_(self.global_step)

    modules = make_modules(Calibrated)
    for module in modules:
        module.register_buffer("threshold", torch.tensor(0.0))
    ((trainer, _), *_) = fit_sites(modules, val_check_interval=2)
    assert modules[0].threshold == trainer.global_step
    assert "changed threshold" in caplog.text


def test_a_subclass_with_its_own_batch_hook_loses_no_training(monkeypatch):
    often, usual = make_modules(sites.Plain), make_modules(sites.Plain)
    fit_sites(usual)
    monkeypatch.setattr(RobustGossip, "on_train_batch_start", lambda *arguments: None)
    fit_sites(often, val_check_interval=2)
    assert are_equal([often[0], usual[0]])


def test_validation_that_sees_no_new_model_gets_a_warning(caplog):
    fit_sites(make_modules(sites.Plain), gossip={"every_n_steps": 99})
    assert caplog.text.count("from before the training") == 3


@pytest.mark.parametrize("name", ["loss", "train_loss"])
def test_a_monitored_robust_name_steers_a_site_as_its_own_score_does(name, tmp_path):
    class Logging(sites.Plain):
        def training_step(self, batch, batch_idx):
            self.log("train_loss", 1.0 + self.index, on_step=False, on_epoch=True, batch_size=1)
            return self.compute_loss(batch)

    def fit(monitor):
        def make_callbacks(index):
            saver = callbacks.ModelCheckpoint(tmp_path / monitor / str(index), monitor=monitor)
            return [saver, callbacks.EarlyStopping(monitor, min_delta=9, patience=2)]

        modules = make_modules(Logging)
        results = fit_sites(modules, make_callbacks, {"every_n_steps": 6}, max_epochs=9)
        assert all(("robust/loss" in trainer.callback_metrics) == (monitor == "robust/loss") for trainer, _ in results)
        scores = [trainer.checkpoint_callback.best_model_score for trainer, _ in results]
        return scores, [len(module.validated) for module in modules]

    assert fit(f"robust/{name}") == fit(name)


def test_early_stopping_still_ends_a_run_that_does_not_improve():
    modules = make_modules(sites.Plain)
    results = fit_sites(modules, lambda index: [make_stopper(9)], val_check_interval=1)
    assert count_rounds(results) == [2] * 3
    assert are_equal(modules)


@pytest.mark.parametrize("local", [[], ["head.*"]])
@pytest.mark.parametrize("optimizer", [torch.optim.Adam, torch.optim.Adagrad])
def test_one_nan_batch_costs_one_round(optimizer, local, caplog):
    class Unlucky(sites.Plain):
        def training_step(self, batch, batch_idx):
            return self.compute_loss(batch * math.nan if (self.index, self.global_step) == (2, 1) else batch)

        def configure_optimizers(self):
            return optimizer(self.parameters(), 0.05)

    modules = make_modules(Unlucky)
    fit_sites(modules, gossip={"local": local})
    assert caplog.text.count("last training is discarded") == 1
    assert flatten_model(modules[2]).isfinite().all()


def test_a_hook_that_replaces_the_final_model_is_reported(caplog):
    def replace_bias(trainer, module):
        module.head.bias.data += module.index + 1

    fit_sites(make_modules(sites.Plain), lambda index: [callbacks.LambdaCallback(on_train_end=replace_bias)])
    assert ["changed head.bias after" in line for line in list_warnings(caplog)] == [True] * 3


def make_pretrained():
    modules = make_modules(sites.Plain)
    for module in modules:
        module.backbone.load_state_dict(modules[0].backbone.state_dict())
    return modules


@pytest.mark.parametrize(
    "make_callback",
    [lambda: callbacks.BackboneFinetuning(2), lambda: callbacks.ModelPruning("l1_unstructured", amount=0.2)],
)
def test_a_callback_that_will_end_the_run_is_named_before_training(make_callback, caplog):
    before_training = []
    note = callbacks.LambdaCallback(on_train_epoch_start=lambda *_: before_training.append(caplog.text))
    with pytest.raises(ModelError, match="unfrozen, added"):
        fit_sites(make_pretrained(), lambda index: [make_callback(), note])
    assert f"{type(make_callback()).__name__} ends the gossip" in before_training[0]


def test_two_fits_unfreeze_a_backbone(caplog):
    modules = make_pretrained()
    pretrained = flatten_model(modules[0].backbone)
    for is_trained in False, True:
        for module in modules:
            module.backbone.requires_grad_(is_trained)
        fit_sites(modules)
        assert torch.equal(flatten_model(modules[0].backbone), pretrained) != is_trained
    assert are_equal(modules)
    assert list_warnings(caplog) == []


class Pickling(callbacks.Callback):
    def on_validation_end(self, trainer, module):
        pickle.dumps(trainer)


def test_a_running_trainer_can_be_pickled_and_a_finished_one_is_as_before():
    results = fit_sites(make_modules(sites.Plain), lambda index: [callbacks.WeightAveraging(), Pickling()])
    assert "lightning_module_state_dict" not in vars(results[0][0].strategy)


@pytest.mark.parametrize("val_check_interval", [2, 4])
def test_a_run_that_resumes_between_mixes_keeps_its_steps(val_check_interval, tmp_path, caplog):
    def make_callbacks(index):
        options = {"every_n_train_steps": 2} if val_check_interval == 4 else {}
        return [callbacks.ModelCheckpoint(tmp_path / str(index), "{step}", save_top_k=-1, **options)]

    def fit(make_others=lambda index: [], **settings):
        models = {}
        note = callbacks.LambdaCallback(
            on_train_batch_start=lambda _, module, *rest: models.update({module.global_step: flatten_model(module)})
        )
        others = [[note], [], []]
        fit_sites(make_modules(sites.Plain), lambda index: others[index] + make_others(index), **settings)
        return models

    unbroken = fit(make_callbacks, max_epochs=1, val_check_interval=val_check_interval)
    assert caplog.text.count("from before the training") == (3 if val_check_interval == 2 else 0)
    resumed = fit(checkpoints=[tmp_path / site / "step=2.ckpt" for site in "012"], max_epochs=2)
    assert torch.equal(resumed[2], unbroken[2])


def test_a_subclass_without_the_hook_after_each_batch_mixes_after_each_epoch(monkeypatch):
    monkeypatch.setattr(RobustGossip, "on_train_batch_end", lambda *arguments: None)
    assert count_rounds(fit_sites(make_modules(sites.Plain))) == [4] * 3


def test_a_subclass_may_join_after_an_epoch(monkeypatch):
    join = RobustGossip.on_train_start

    def skip_first_epoch(hook):
        return lambda self, trainer, *rest: hook(self, trainer, *rest) if trainer.current_epoch else None

    def join_late(self, trainer, module):
        if trainer.current_epoch == 1:
            join(self, trainer, module)

    for name in "on_train_start", "on_train_batch_end", "on_train_epoch_end":
        monkeypatch.setattr(RobustGossip, name, skip_first_epoch(getattr(RobustGossip, name)))
    monkeypatch.setattr(RobustGossip, "on_train_epoch_start", join_late)
    assert count_rounds(fit_sites(make_modules(sites.Plain))) == [3] * 3


def test_statistics_that_a_hook_sets_after_the_last_mix_stay(caplog):
    class Recalibrated(sites.Plain):
        def on_train_epoch_end(self):
            self.running_mean.fill_(self.global_step)

    modules = make_modules(Recalibrated)
    for module in modules:
        module.register_buffer("running_mean", torch.zeros(1))
    ((trainer, _), *_) = fit_sites(modules)
    assert modules[0].running_mean == trainer.global_step
    assert "changed running_mean" in caplog.text


def test_an_optimizer_keeps_an_infinite_state_while_the_model_is_finite():
    class OwnOptimizer(torch.optim.SGD):
        pass

    class Capped(sites.Plain):
        def configure_optimizers(self):
            optimizer = OwnOptimizer(self.parameters(), 0.05)
            optimizer.state[self.head.bias]["cap"] = torch.tensor(math.inf)
            return optimizer

    modules = make_modules(Capped)
    ((trainer, _), *_) = fit_sites(modules)
    assert "cap" in trainer.optimizers[0].state[modules[0].head.bias]


def test_a_resumed_run_keeps_edits_of_its_checkpoint_and_no_nan(tmp_path):
    class Diverging(sites.Plain):
        def training_step(self, batch, batch_idx):
            return self.compute_loss(batch * math.nan if self.index == 2 else batch)

    class Edited(sites.Plain):
        def make_backbone(self):
            return torch.nn.Sequential(torch.nn.Linear(4, 4))

        def on_load_checkpoint(self, checkpoint):
            checkpoint["state_dict"] = self.state_dict() | {"head.bias": torch.tensor([7.0])}

    def make_callbacks(index):
        return [callbacks.ModelCheckpoint(tmp_path / str(index), "{step}", save_top_k=-1, every_n_train_steps=2)]

    fit_sites(make_modules(Diverging), make_callbacks, max_epochs=1)
    files = [tmp_path / str(index) / "step=2.ckpt" for index in range(3)]
    for kind in sites.Plain, Edited:
        biases = []
        note = callbacks.LambdaCallback(on_train_batch_start=lambda _, m, *rest, b=biases: b.append(m.head.bias.item()))
        fit_sites(make_modules(kind), lambda index, note=note: [note], checkpoints=files, max_epochs=2)
        assert all(map(math.isfinite, biases))
        assert (biases[0] == pytest.approx(7)) == (kind is Edited)


@pytest.mark.parametrize("monitor", [None, "loss"])
def test_a_resumed_run_keeps_the_edit_of_one_number_in_a_large_array(monitor, tmp_path, caplog):
    class Large(sites.Plain):
        def setup(self, stage):
            self.table = torch.nn.Parameter(torch.ones(100_000))

        def on_load_checkpoint(self, checkpoint):
            checkpoint["state_dict"]["table"][1] = 0

    def make_callbacks(index):
        return [callbacks.ModelCheckpoint(tmp_path / str(index), "{step}", monitor, save_top_k=-1)]

    fit_sites(make_modules(Large), make_callbacks, max_epochs=1, val_check_interval=2)
    modules = make_modules(Large)
    fit_sites(modules, checkpoints=[tmp_path / site / "step=2.ckpt" for site in "012"], max_epochs=2)
    assert modules[0].table[:3].tolist() == pytest.approx([1, 0, 1])
    assert caplog.text.count("(table)") == (3 if monitor else 0)  # only a best checkpoint loses steps


def test_an_average_of_the_own_model_follows_each_step():
    gossip = {"between_mixes": "own", "every_n_steps": 99}
    results = fit_sites(
        make_modules(sites.Plain), lambda index: [callbacks.EMAWeightAveraging(decay=0.5), make_stopper(0)], gossip
    )
    assert [trainer.global_step for trainer, _ in results] == [4 * sites.BATCHES] * 3


def test_a_run_that_stops_before_its_first_average_keeps_its_training():
    stop = callbacks.LambdaCallback(on_train_epoch_end=lambda trainer, _: setattr(trainer, "should_stop", True))
    averaged, plain = make_modules(sites.Plain), make_modules(sites.Plain)
    fit_sites(averaged, lambda index: [callbacks.WeightAveraging(), stop], {"every_n_steps": 99})
    fit_sites(plain, lambda index: [stop], {"every_n_steps": 99})
    assert are_equal([*averaged, plain[0]])


def test_an_average_that_resumes_between_mixes_counts_all_steps(tmp_path):
    def make_callbacks(index):
        return [callbacks.WeightAveraging(), callbacks.ModelCheckpoint(tmp_path / str(index), "{step}", save_top_k=-1)]

    fit_sites(make_modules(sites.Plain), make_callbacks, {"every_n_steps": 6}, max_epochs=3)
    files = [tmp_path / site / "step=8.ckpt" for site in "012"]
    fit_sites(make_modules(sites.Plain), make_callbacks, {"every_n_steps": 6}, files)
    assert torch.load(tmp_path / "0" / "step=16.ckpt")["averaging_state"]["n_averaged"] == 16


def test_an_average_of_adapters_keeps_the_steps_between_its_last_mix_and_a_stop():
    class Filtered(sites.Plain):
        def setup(self, stage):
            self.head.bias.requires_grad_(False).zero_()

        def state_dict(self, *args, **kwargs):
            return {name: array for name, array in super().state_dict(*args, **kwargs).items() if name != "head.bias"}

        def on_train_epoch_end(self):
            self.trainer.should_stop = self.current_epoch == 1

    averaged, plain = make_modules(Filtered), make_modules(Filtered)
    fit_sites(averaged, lambda index: [callbacks.EMAWeightAveraging(decay=0.0)], {"every_n_steps": 5})
    fit_sites(plain, gossip={"every_n_steps": 5})
    assert are_equal([*averaged, plain[0]])


def test_a_resume_in_bfloat16_is_no_edit_of_the_checkpoint(tmp_path, caplog):
    class Cast(sites.Plain):
        def on_fit_start(self):
            self.bfloat16().float()

    def make_callbacks(index):
        return [callbacks.ModelCheckpoint(tmp_path / str(index), "{step}", save_top_k=-1)]

    fit_sites(make_modules(sites.Plain), make_callbacks, {"every_n_steps": 3})
    files = [tmp_path / site / "step=4.ckpt" for site in "012"]
    cast, plain = make_modules(Cast), make_modules(sites.Plain)
    for modules in cast, plain:
        fit_sites(modules, checkpoints=files)
    # The last mixed model is rounded, and a resumed run clips its first updates relative to it.
    torch.testing.assert_close(flatten_model(cast[0]), flatten_model(plain[0]), rtol=0, atol=2**-9)
    assert list_warnings(caplog) == []


@pytest.mark.parametrize(("threshold", "steps"), [(None, 8), (-2.5, 3)])
def test_a_threshold_stops_between_mixes_and_patience_does_not(threshold, steps):
    class Improving(sites.Personal):
        def on_validation_epoch_end(self):
            self.log("personal", -float(min(self.global_step, 3)))

    def make_stoppers(index):
        return [
            callbacks.EarlyStopping(
                "personal", patience=1, stopping_threshold=threshold, check_on_train_epoch_end=False
            )
        ]

    gossip = {"every_n_steps": 99, "local": ["offsets.*"]}
    results = fit_sites(make_modules(Improving), make_stoppers, gossip, val_check_interval=1, max_steps=8)
    assert [trainer.global_step for trainer, _ in results] == [steps] * 3
