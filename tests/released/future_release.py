"""Simulates a future release, whose operators and config keys have new settings or other defaults."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import make_dataclass, replace
from typing import Any

import msgspec
import pytest

from byzflow.config import config as configuration
from byzflow.config.config import Config, TrainingSection
from byzflow.experiments import plan
from byzflow.parameters import param
from byzflow.registry import spec
from byzflow.registry.plugins import installed
from byzflow.registry.policies import POLICIES, Policy, RunKind


@contextmanager
def simulate_release() -> Iterator[pytest.MonkeyPatch]:
    """Undo at the end what the functions below change."""
    try:
        with pytest.MonkeyPatch.context() as patch:
            yield patch
    finally:
        spec._parse_cached.cache_clear()
        configuration._list_keys.cache_clear()


def patch_operator_defaults(patch: pytest.MonkeyPatch, name: str, **defaults: Any) -> None:
    """Give an operator new parameters, or other defaults."""
    entry = installed().names[name]
    fields = [(key, type(value), param("of a test", value)) for key, value in defaults.items()]
    future_class = make_dataclass(entry.operator.__name__, fields, bases=(entry.operator,), frozen=True)
    patch.setitem(installed().names, name, replace(entry, operator=future_class))
    spec._parse_cached.cache_clear()


def patch_training_defaults(patch: pytest.MonkeyPatch, **defaults: Any) -> None:
    """Give the table [training] new keys, or other defaults."""
    fields = [(key, type(value), value) for key, value in defaults.items()]
    training = msgspec.defstruct("Training", fields, bases=(TrainingSection,), frozen=True)
    future_class = msgspec.defstruct("Later", [("training", training, training())], bases=(Config,), frozen=True)
    for module in (configuration, plan):
        patch.setattr(module, "Config", future_class)
    configuration._list_keys.cache_clear()


def patch_auto_rule(patch: pytest.MonkeyPatch, kind: RunKind, rule: str) -> None:
    """Let "auto" be another rule."""
    patch.setitem(POLICIES, kind, Policy(rule))
