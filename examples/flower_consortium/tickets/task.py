"""An ordinary LightningModule that routes support tickets, and the generated tickets of a site."""

from __future__ import annotations

from copy import deepcopy
from functools import cache
from random import Random
from typing import Any

import torch
from lightning.pytorch import LightningDataModule, LightningModule
from peft import LoraConfig, inject_adapter_in_model
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset
from transformers import AutoModel, AutoTokenizer

TOPICS = {
    "billing": ["invoice", "refund", "payment", "credit card", "monthly fee", "receipt", "discount", "bill"],
    "delivery": ["parcel", "courier", "shipment", "tracking number", "package", "pickup", "freight", "postman"],
    "account": ["password", "login", "user name", "profile", "security code", "sign-up", "passkey", "avatar"],
    "repair": ["screen", "battery", "charger", "keyboard", "hinge", "speaker", "cable", "fan"],
}
SENTENCES = ["Help with the {}", "The {} is wrong", "A question about my {}", "Trouble with the {}", "Check my {}"]
TICKETS_PER_SITE = 32


@cache
def load_pretrained(name: str) -> tuple[Any, Any]:
    """Return the frozen encoder and its tokenizer. They are the same at each site, and never travel."""
    return AutoModel.from_pretrained(name).requires_grad_(False), AutoTokenizer.from_pretrained(name)


class Router(LightningModule):
    """A frozen encoder with LoRA adapters, and a linear head."""

    def __init__(self, name: str, lr: float = 0.0) -> None:
        super().__init__()
        adapters = LoraConfig(r=2, target_modules=["query", "value"])
        self.encoder = inject_adapter_in_model(adapters, deepcopy(load_pretrained(name)[0]))
        self.head = nn.Linear(self.encoder.config.hidden_size, len(TOPICS))
        self.lr = lr

    def forward(self, tokens: Tensor, mask: Tensor) -> Any:
        states = self.encoder(input_ids=tokens, attention_mask=mask).last_hidden_state
        return self.head((states * mask[..., None]).sum(1) / mask.sum(1, keepdim=True))

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        tokens, mask, labels = batch
        return functional.cross_entropy(self(tokens, mask), labels)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam([parameter for parameter in self.parameters() if parameter.requires_grad], self.lr)


def make_tickets(name: str, count: int, seed: int, label_shift: int = 0) -> TensorDataset:
    """Return tokens, masks and labels. `label_shift` misnumbers the classes."""
    random, subjects = Random(seed), list(TOPICS.values())
    labels = torch.arange(count) % len(TOPICS)
    texts = [random.choice(SENTENCES).format(random.choice(subjects[label])) for label in labels]
    encoded = load_pretrained(name)[1](texts, padding=True, return_tensors="pt")
    return TensorDataset(encoded["input_ids"], encoded["attention_mask"], (labels + label_shift) % len(TOPICS))


class Site(LightningDataModule):
    """The tickets of one site."""

    def __init__(self, name: str, site: int, is_broken: bool) -> None:
        super().__init__()
        self.tickets = make_tickets(name, TICKETS_PER_SITE, seed=site, label_shift=int(is_broken))

    def train_dataloader(self) -> DataLoader[tuple[Tensor, ...]]:
        return DataLoader(self.tickets, batch_size=16, shuffle=True)
