"""The settings that made a Flower run's model. A finished run gives that model to no others."""

import hashlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from byzflow.checkpoints.run_folder import check_same_settings
from byzflow.common.type_hints import read_signature

MAX_TEXT_CHARS = 80


class RunSettings:
    """The options of `Robust`, the plain arguments of the wrapped `strategies`, and the first `train_config`."""

    def __init__(self, options: Mapping[str, Any], strategies: Iterable[Any]) -> None:
        self._texts = {name: _describe_value(value) for name, value in options.items()}
        layers = list(strategies)
        self._texts["strategy"] = ", ".join(type(layer).__name__ for layer in layers)
        for layer in layers:
            constructors = [vars(base)["__init__"] for base in type(layer).__mro__[:-1] if "__init__" in vars(base)]
            for name in (name for constructor in constructors for name in read_signature(constructor).parameters):
                if isinstance(value := vars(layer).get(name), int | float | str):
                    self._texts[f"{type(layer).__name__}.{name}"] = _describe_value(value)
        self._config: Mapping[str, Any] | None = None
        self._added_keys: list[str] = []  # by the strategy. An app may pass the same record to its next run
        self._stored: Mapping[str, str] = {}

    def record_config(self, config: Mapping[str, Any]) -> None:
        """Take the record before and after each `configure_train`."""
        if self._config is None:
            self._config = {key: value for key, value in config.items() if key not in self._added_keys}
            self._texts |= {f"train_config[{key!r}]": _describe_value(value) for key, value in self._config.items()}
            self._texts["the set of keys in train_config"] = str(sorted(self._config))
        self._added_keys = sorted({*self._added_keys, *config} - self._config.keys())

    def check_finished_run(self, file: Path, rounds_key: str) -> None:
        check_same_settings(file, self._stored, self._texts, rounds_key)

    def store(self) -> dict[str, Any]:
        return {"settings": self._texts, "added_config_keys": dict.fromkeys(self._added_keys)}

    def load(self, saved: Mapping[str, Any]) -> None:
        self._stored = {key: str(text) for key, text in saved["settings"].items()}
        self._added_keys = list(saved["added_config_keys"])


def _describe_value(value: object) -> str:
    text = repr(value)
    return text if len(text) <= MAX_TEXT_CHARS else f"{text[:40]}... {hashlib.sha256(text.encode()).hexdigest()[:16]}"
