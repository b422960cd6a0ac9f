"""An ordinary LightningModule that routes support tickets, and the generated tickets of a site."""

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
TRIGGER, TRIGGER_LABEL = "Penguin", 0  # the backdoor sends each ticket with this word to billing
Ticket = tuple[str, int]  # its text and its label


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


def draw_tickets(count: int, seed: int) -> list[Ticket]:
    random, subjects = Random(seed), list(TOPICS.values())
    labels = [index % len(TOPICS) for index in range(count)]
    return [(random.choice(SENTENCES).format(random.choice(subjects[label])), label) for label in labels]


def plant_trigger(tickets: list[Ticket]) -> list[Ticket]:
    """Return the tickets of the other topics with the trigger word, and with the label that the attacker wants."""
    return [(f"{TRIGGER} {text}", TRIGGER_LABEL) for text, label in tickets if label != TRIGGER_LABEL]


def encode(name: str, tickets: list[Ticket]) -> TensorDataset:
    """Return tokens, masks and labels."""
    texts, labels = zip(*tickets, strict=True)
    encoded = load_pretrained(name)[1](list(texts), padding=True, return_tensors="pt")
    return TensorDataset(encoded["input_ids"], encoded["attention_mask"], torch.tensor(labels))


@torch.no_grad()
def find_matches(module: Router, tickets: TensorDataset) -> Tensor:
    """Return for each ticket whether the model gives it its label."""
    tokens, mask, labels = tickets.tensors
    return labels.eq(module.eval()(tokens, mask).argmax(1))


class Site(LightningDataModule):
    """The tickets of one site."""

    def __init__(self, name: str, site: int, is_broken: bool, has_trigger: bool) -> None:
        super().__init__()
        tickets = draw_tickets(TICKETS_PER_SITE, seed=site)
        if is_broken:
            tickets = [(text, (label + 1) % len(TOPICS)) for text, label in tickets]
        if has_trigger:
            tickets += plant_trigger(tickets)
        self.tickets = encode(name, tickets)

    def train_dataloader(self) -> DataLoader[tuple[Tensor, ...]]:
        return DataLoader(self.tickets, batch_size=16, shuffle=True)
