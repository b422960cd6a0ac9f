"""Train with Hugging Face's Trainer, while one of four ranks computes garbage.

torchrun --nproc-per-node=4 with_trainer.py
"""

import os
import tempfile

from task import Text, model, spoil
from transformers import Trainer, TrainerCallback, TrainingArguments

from byzflow_lightning import RankWatch, RobustReducer


class Robust(TrainerCallback):
    """Makes a Trainer's gradients robust against f ranks, and names them."""

    def __init__(self, trainer: Trainer, f: int):
        self.trainer, self.reducer, self.watch = trainer, RobustReducer("auto", f=f), RankWatch(every=1)

    def on_train_begin(self, args, state, control, **kwargs):
        self.reducer.attach(self.trainer.model_wrapped, overlap=True)
        self.watch.attach(self.trainer.model_wrapped)


def main(steps: int = 100, fault: str = "garbage") -> tuple[float, str]:
    """Train, and return the mean loss, and the record's summary."""
    net = model()
    if os.environ["RANK"] == "3":
        spoil(net, fault)
    with tempfile.TemporaryDirectory() as folder:
        settings = TrainingArguments(
            folder, max_steps=steps, per_device_train_batch_size=8, learning_rate=3e-3,
            report_to=[], save_strategy="no", logging_strategy="no", disable_tqdm=True,
        )  # fmt: skip
        trainer = Trainer(net, settings, train_dataset=Text())
        robust = Robust(trainer, f=1)
        trainer.add_callback(robust)
        found = trainer.train()
    told = robust.reducer.record.line(f=1)
    if trainer.is_world_process_zero():
        print(f"loss {found.training_loss:.2f}; {told}; suspects: {robust.watch.suspects()}")
    return found.training_loss, told


if __name__ == "__main__":
    main()
