"""Train with Hugging Face's Trainer, while one of four ranks computes garbage.

torchrun --nproc-per-node=4 with_trainer.py [FOLDER]

With a folder, the run saves its checkpoints there, and resumes from the last one.
"""

import os
import sys
import tempfile
from pathlib import Path

import torch
from task import Text, model, spoil
from transformers import Trainer, TrainerCallback, TrainingArguments

import byzflow
from byzflow_lightning import RankWatch, RobustReducer


class Robust(TrainerCallback):
    """Makes a Trainer's gradients robust against f ranks, and names them. Its state is part of each checkpoint."""

    def __init__(self, trainer: Trainer, f: int):
        self.trainer, self.reducer, self.watch = trainer, RobustReducer("auto", f=f), RankWatch(every=1)

    def on_train_begin(self, args, state, control, **kwargs):
        self.reducer.attach(self.trainer.model_wrapped, overlap=True)
        self.watch.attach(self.trainer.model_wrapped)
        if state.global_step and (file := self.find_file(args, state)).exists():  # the Trainer has resumed
            saved = torch.load(file, weights_only=True)
            self.reducer.load_state_dict(saved["reducer"])
            self.watch.load_state_dict(saved["watch"])

    def on_step_end(self, args, state, control, **kwargs):
        if control.should_save:
            self.reducer.compare_replicas()

    on_epoch_end = on_step_end

    def on_save(self, args, state, control, **kwargs):
        saved = {"reducer": self.reducer.state_dict(), "watch": self.watch.state_dict()}  # on every rank
        if args.should_save:
            torch.save(saved, self.find_file(args, state))

    def find_file(self, args, state) -> Path:
        return Path(args.output_dir, f"checkpoint-{state.global_step}", "byzflow.pt")


def main(steps: int = 100, fault: str = "garbage", folder: str | None = None) -> tuple[float, str]:
    """Train up to a step, and return the mean loss, and the verdict."""
    net = model()
    if os.environ["RANK"] == "3":
        spoil(net, fault)
    with tempfile.TemporaryDirectory() as temporary:
        settings = TrainingArguments(
            folder or temporary, max_steps=steps, per_device_train_batch_size=8, learning_rate=3e-3,
            report_to=[], save_strategy="steps" if folder else "no", logging_strategy="no", disable_tqdm=True,
        )  # fmt: skip
        trainer = Trainer(net, settings, train_dataset=Text())
        robust = Robust(trainer, f=1)
        trainer.add_callback(robust)
        has_checkpoint = any(Path(settings.output_dir).glob("checkpoint-*"))
        loss = trainer.train(resume_from_checkpoint=has_checkpoint).training_loss
    if not trainer.is_world_process_zero():
        return loss, ""
    verdict = str(byzflow.make_verdict(robust.reducer))
    print(f"loss {loss:.2f}; RankWatch suspects {robust.watch.suspects()}\n{verdict}")
    return loss, verdict


if __name__ == "__main__":
    main(folder=sys.argv[1] if sys.argv[1:] else None)
