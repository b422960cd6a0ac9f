"""The model, its adapters, and the task: write a date such as "3 March 2024" as "2024-03-03"."""

import random
from datetime import date, timedelta
from functools import cache
from typing import Any

import torch
from peft import LoraConfig, get_peft_model, get_peft_model_state_dict, set_peft_model_state_dict
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer


@cache
def load(name: str) -> tuple[Any, Any, dict[str, Tensor]]:
    """Return the pretrained model with LoRA adapters, its tokenizer, and the adapters as they begin.

    Only the adapters are trained.
    """
    tokenizer = AutoTokenizer.from_pretrained(name)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    model = AutoModelForCausalLM.from_pretrained(name).float()  # Flower sends no bfloat16
    with torch.random.fork_rng():  # a client's later random numbers must not follow from a public seed
        torch.manual_seed(0)
        model = get_peft_model(model, LoraConfig(r=8, lora_alpha=16, task_type="CAUSAL_LM"))
    return model, tokenizer, adapters(model)


def adapters(model: Any) -> dict[str, Tensor]:
    """Return copies of the adapters. They are all that travels."""
    return {name: each.clone() for name, each in get_peft_model_state_dict(model).items()}


def set_adapters(model: Any, values: dict[str, Tensor]) -> None:
    set_peft_model_state_dict(model, values)


def dates(count: int, seed: int) -> list[tuple[str, str]]:
    """Return questions and their answers."""
    chosen = random.Random(seed)
    days = [date(1950, 1, 1) + timedelta(days=chosen.randrange(36_500)) for _ in range(count)]
    return [(f"{day.day} {day:%B} {day.year} =", f" {day.isoformat()}.") for day in days]


def encode(tokenizer: Any, samples: list[tuple[str, str]]) -> dict[str, Tensor]:
    """Return a batch for the model. Only the answers have labels."""
    text = tokenizer([question + answer for question, answer in samples], return_tensors="pt", padding=True)
    labels = text.input_ids.masked_fill(text.attention_mask == 0, -100)
    for row, (question, _) in enumerate(samples):
        labels[row, : len(tokenizer(question).input_ids)] = -100
    return {**text, "labels": labels}


def answers(model: Any, tokenizer: Any, samples: list[tuple[str, str]]) -> tuple[Tensor, float]:
    """Return the loss of the answers, and the share of their tokens that the model finds."""
    batch = encode(tokenizer, samples)
    found, wanted = model(**batch), batch["labels"]
    counted = wanted[:, 1:] != -100
    return found.loss, (found.logits[:, :-1].argmax(-1) == wanted[:, 1:])[counted].float().mean().item()


def train(model: Any, tokenizer: Any, samples: list[tuple[str, str]], steps: int, batch: int, lr: float) -> float:
    """Train the adapters, and return the last loss."""
    model.train()
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=lr)
    for step in range(steps):
        loss, _ = answers(model, tokenizer, random.Random(step).sample(samples, batch))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return loss.item()


@torch.no_grad()
def test(model: Any, tokenizer: Any, samples: list[tuple[str, str]]) -> dict[str, float]:
    """Return loss and accuracy."""
    model.eval()
    loss, accuracy = answers(model, tokenizer, samples)
    return {"loss": loss.item(), "accuracy": accuracy}


@torch.no_grad()
def written(model: Any, tokenizer: Any, question: str) -> str:
    """Return the model's answer to a question."""
    model.eval()
    given = tokenizer(question, return_tensors="pt")
    tokens = model.generate(**given, max_new_tokens=8, do_sample=False, pad_token_id=tokenizer.pad_token_id)
    return tokenizer.decode(tokens[0, given.input_ids.shape[1] :]).partition(".")[0].strip()
