"""A small language model, and text for it: the modules of Python's standard library, byte by byte."""

import sysconfig
from pathlib import Path

import torch
from torch.utils.data import Dataset
from transformers import GPT2Config, GPT2LMHeadModel

LENGTH = 64


class Text(Dataset):
    """Pieces of text, each with itself as the labels. Transformers moves these by one."""

    def __init__(self, size: int = 4096):
        files = sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))
        text = b"".join(file.read_bytes() for file in files)[: size * LENGTH]
        self.pieces = torch.frombuffer(bytearray(text), dtype=torch.uint8).view(size, LENGTH).long()

    def __len__(self) -> int:
        return len(self.pieces)

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        return {"input_ids": self.pieces[index], "labels": self.pieces[index]}


def model() -> GPT2LMHeadModel:
    """Return a new model, the same on each rank."""
    torch.manual_seed(0)
    return GPT2LMHeadModel(
        GPT2Config(
            vocab_size=256, n_positions=LENGTH, n_embd=64, n_layer=2, n_head=4, bos_token_id=None, eos_token_id=None
        )
    )


def spoil(model: GPT2LMHeadModel, fault: str) -> None:
    """Let this rank compute garbage or NaN in each backward pass, as a broken GPU may do."""
    faults = {"garbage": lambda g: 30 * g.norm() * torch.randn_like(g), "NaN": lambda g: g * torch.nan}

    def broken(module: torch.nn.Module, inputs: tuple, output: torch.Tensor) -> None:
        if output.requires_grad:
            output.register_hook(faults[fault])

    if fault != "none":
        model.transformer.ln_f.register_forward_hook(broken)
