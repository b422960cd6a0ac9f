"""Between two mixes, a periodic checkpoint holds a peer's training, and a best one the last mixed model."""

import pytest
import torch
from lightning.pytorch import callbacks

from byzflow import make_verdict
from tests.federation.loop_peers import are_equal, flatten_model
from tests.lightning import gossip_sites as sites
from tests.lightning.gossip_sites import fit_sites, make_modules

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.medium]  # Lightning's advice and deprecations


def read_model(file):
    return flatten_model(sites.Plain.load_from_checkpoint(file))


def test_periodic_checkpoints_keep_the_training_and_best_ones_a_mixed_model(tmp_path):
    trained, last = {}, {}

    def end_batch(trainer, module, *_):
        trained[trainer.global_step] = flatten_model(module)
        trainer.save_checkpoint(tmp_path / "by hand" / f"step={trainer.global_step}.ckpt")

    def begin_batch(trainer, *_):
        if trainer.global_step:
            last[trainer.global_step] = read_model(tmp_path / "best" / "last.ckpt")

    def end_validation(trainer, module):
        trainer.save_checkpoint(tmp_path / "own best" / f"step={trainer.global_step}.ckpt")

    def make_saver(folder, **options):
        return callbacks.ModelCheckpoint(
            tmp_path / folder, "{step}", save_top_k=-1, save_on_train_epoch_end=False, **options
        )

    first_site = [
        callbacks.LambdaCallback(
            on_train_batch_start=begin_batch, on_train_batch_end=end_batch, on_validation_end=end_validation
        ),
        make_saver("steps", every_n_train_steps=1, save_weights_only=True),
        make_saver("validations"),
        make_saver("latest", monitor="step", mode="max"),
        make_saver("best", monitor="loss", save_last=True),
    ]
    modules, unsaved = make_modules(sites.Plain), make_modules(sites.Plain)
    settings = {"gossip": {"every_n_steps": 3}, "val_check_interval": 1, "max_epochs": 2}
    fit_sites(modules, lambda index: [] if index else first_site, **settings)
    for step in 1, 2, 4, 5:
        for folder in "steps", "validations", "latest", "by hand":
            assert torch.equal(read_model(tmp_path / folder / f"step={step}.ckpt"), trained[step]), (folder, step)
        assert torch.equal(last[step], trained[step])
    for folder in "best", "own best":
        assert torch.equal(read_model(tmp_path / folder / "step=5.ckpt"), trained[3])
    fit_sites(unsaved, **settings)
    assert are_equal([modules[0], unsaved[0]])


@pytest.mark.parametrize("monitor", [None, "loss"])
@pytest.mark.parametrize("has_average", [False, True])
def test_a_resume_from_either_kind_of_checkpoint_changes_nothing(monitor, has_average, tmp_path):
    def fit(folder, **settings):
        def make_callbacks(index):
            saver = callbacks.ModelCheckpoint(tmp_path / folder / str(index), "{step}", monitor, save_top_k=-1)
            return [saver, callbacks.EMAWeightAveraging(decay=0.9)] if has_average else [saver]

        modules = make_modules(sites.Plain)
        fit_sites(modules, make_callbacks, {"every_n_steps": 6, "aggregator": "mean"}, **settings)
        return flatten_model(modules[0])

    unbroken = fit("first")
    resumed = fit("second", checkpoints=[tmp_path / "first" / site / "step=8.ckpt" for site in "012"])
    torch.testing.assert_close(resumed.float(), unbroken.float())


def test_a_periodic_checkpoint_has_an_average_with_the_steps_since_the_last_mix(tmp_path):
    def make_callbacks(index):
        saver = callbacks.ModelCheckpoint(tmp_path / str(index), "{step}", save_top_k=-1, every_n_train_steps=2)
        return [saver, callbacks.WeightAveraging()]

    fit_sites(make_modules(sites.Plain), make_callbacks, max_epochs=1)
    checkpoint = torch.load(tmp_path / "0" / "step=2.ckpt")
    torch.testing.assert_close(checkpoint["state_dict"], checkpoint["current_model_state"])
    assert not torch.equal(
        checkpoint["state_dict"]["head.bias"], checkpoint["byzflow_unmixed_model"]["mixed"]["head.bias"]
    )


def test_a_checkpoint_holds_the_verdict_and_only_a_fit_resumes_it(tmp_path):
    class Unlucky(sites.Plain):
        def training_step(self, batch, batch_idx):
            return self.compute_loss(batch * torch.nan if (self.index, self.global_step) == (2, 1) else batch)

    def make_callbacks(index):
        return [callbacks.ModelCheckpoint(tmp_path / str(index), "{epoch}", save_top_k=-1)]

    trainer, unbroken = fit_sites(make_modules(Unlucky), make_callbacks)[0]
    files = [tmp_path / site / "epoch=1.ckpt" for site in "012"]
    assert "RobustGossip" in torch.load(files[0], weights_only=True)["callbacks"]
    _, resumed = fit_sites(make_modules(Unlucky), checkpoints=files)[0]
    trainer.validate(dataloaders=sites.Batches(9, 1), ckpt_path=files[0], verbose=False)
    for verdict in make_verdict(unbroken), make_verdict(resumed):
        assert (verdict.first_round, verdict.last_round) == (1, 4)
        assert [(finding.participant, finding.kind) for finding in verdict.findings] == [("node 2", "rejected")]
