"""Trainings on three ranks, of which one has a fault early on. Each runs whole, and again with a resume."""

import io
import pickle

import lightning.pytorch as pl
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import byzflow
from byzflow_lightning import RankWatch, RobustDDP, RobustReducer, VirtualWorkers
from tests.lightning.rank_training import fit_on_ranks, get_rank, make_shared_folder

RANKS, FAULTY_STEPS, SAVED_STEP, STEPS = 3, 4, 6, 12
TOOLS = {"RobustDDP": RobustDDP, "RankWatch": RankWatch, "VirtualWorkers": VirtualWorkers, "reducer": RobustReducer}


def compute_loss(layer, step, sender):
    x = torch.randn(8, 4, generator=torch.Generator().manual_seed(RANKS * step + sender))
    loss = (layer(x) - 1).square().mean()
    return loss * torch.nan if sender == 2 and step < FAULTY_STEPS else loss


class EarlyFault(pl.LightningModule):
    """Each batch holds the number of its rank, or those of all simulated workers."""

    def __init__(self, has_workers=False):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(4, 1)
        self.senders = torch.arange(RANKS) if has_workers else torch.tensor([get_rank()])

    def train_dataloader(self):
        return DataLoader([self.senders] * SAVED_STEP, batch_size=None)

    def training_step(self, batch, index):
        return compute_loss(self.layer, self.global_step, int(batch[0]))

    def on_before_optimizer_step(self, optimizer):
        for parameter in self.parameters():  # so that the model survives beside RankWatch
            if parameter.grad is not None:
                parameter.grad.nan_to_num_()

    def test_step(self, batch, index):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def judge(tool):
    return str(byzflow.make_verdict(tool)) if get_rank() == 0 else None


def judge_trainers(name):
    """Return the verdicts of the whole training, of the resumed one, and of that after a test of the checkpoint."""
    has_workers = name == "VirtualWorkers"
    whole, resumed = (VirtualWorkers(RANKS, 1) if has_workers else TOOLS[name]() for _ in range(2))
    folder = make_shared_folder()
    options = {"max_epochs": 2, "enable_checkpointing": True, "use_distributed_sampler": False}
    fit_on_ranks(EarlyFault(has_workers), {}, options, whole, ModelCheckpoint(folder, "{step}", save_top_k=-1))
    file = f"{folder}/step={SAVED_STEP}.ckpt"
    torch.load(file, weights_only=True)
    trainer = fit_on_ranks(EarlyFault(has_workers), {}, options, resumed, ckpt_path=file)
    verdicts = [judge(whole), judge(resumed)]
    trainer.test(EarlyFault(), DataLoader(range(RANKS)), ckpt_path=file, verbose=False)
    return [*verdicts, judge(resumed)]


def train_in_loop(tool, steps, state=None):
    torch.manual_seed(0)
    model = DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    tool.attach(model)
    if state is not None:
        tool.load_state_dict(state)
    for step in steps:
        compute_loss(model, step, get_rank()).backward()
        optimizer.zero_grad()
        optimizer.step()
    return tool


def judge_loops(name):
    """Return the verdicts of the whole loop, of resumed ones, and of one whose state was of other ranks."""
    make_tool, later = TOOLS[name], range(SAVED_STEP, STEPS)
    file = io.BytesIO()
    torch.save(train_in_loop(make_tool(), range(SAVED_STEP)).state_dict(), file)
    state = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    early = make_tool()
    early.load_state_dict(state)
    if name == "reducer":
        early = pickle.loads(pickle.dumps(early))
    other = state | {"evidence": state["evidence"] | {"devices": dict.fromkeys(range(RANKS + 1), "")}}
    tools = [train_in_loop(make_tool(), range(STEPS)), train_in_loop(make_tool(), later, state)]
    tools += [train_in_loop(early, later), train_in_loop(make_tool(), later, other)]
    return list(map(judge, tools))
