"""Ranks that began with "auto" resume with its running statistics and metrics. A skipped step has empty outputs."""

from lightning.pytorch.callbacks import EarlyStopping

from byzflow_lightning import RobustDDP

from .lightning_tools import make_loader, make_trainer
from .slow_ranks import Failing, Watched, fit
from .tools import program, run_on_ranks

USUAL_BATCHES = [[(1.0, 0.0), (1.2, 0.0)], [(1.1, 0.0), (1.5, 0.0)], [(1.3, 0.0), (1.7, 0.0)]]
RARE_BATCH = [(1.0, 0.0), (1.2, 5.0)]


class RecordsOutputs(Failing):
    def on_train_batch_end(self, outputs, batch, index):
        self.last_outputs = {"keys": list(outputs), "loss": outputs["loss"]}


def fit_with_rare_feature(rank, epochs, checkpoint=None):
    """In each step, another rank has the second feature. Only the stored history shows that this is no fault."""
    module = Watched()
    callbacks = [RobustDDP("auto", f=1, audit_file="faults.jsonl"), EarlyStopping("mean")]
    ranks = {"strategy": "ddp", "devices": 3, "use_distributed_sampler": False}
    trainer = make_trainer(max_epochs=epochs, callbacks=callbacks, **ranks)
    samples = []
    for step in range(3):
        samples += RARE_BATCH if step == rank else USUAL_BATCHES[rank]
    trainer.fit(module, make_loader(samples, batch_size=2), ckpt_path=checkpoint)
    if checkpoint is None:
        trainer.save_checkpoint("ddp.ckpt")
    return {"model": module.state_dict(), "monitored": trainer.callback_metrics["mean"]}


def store():
    run_on_ranks(lambda rank: fit_with_rare_feature(rank, 1))


@program
def ranks_resume_with_their_statistics_and_metrics():
    return {"ranks": run_on_ranks(lambda rank: fit_with_rare_feature(rank, 2, "ddp.ckpt"))}


@program
def skipped_step_has_empty_outputs():
    def read_outputs(rank):
        module = RecordsOutputs()
        fit(module, RobustDDP("median", f=1), rank + 1.0)
        return module.last_outputs

    return {"ranks": run_on_ranks(read_outputs)}
