"""TLS keys for tests: with a backdated certificate, and with mutual trust."""

from __future__ import annotations

import datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from byzflow.transport import keys as keys_module
from byzflow.transport.keys import Keys


def expired(monkeypatch: pytest.MonkeyPatch, folder: Path, days: int = 20 * 365) -> Keys:
    """Keys whose certificate was made so many days ago."""
    then = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=days)
    fake = SimpleNamespace(
        datetime=SimpleNamespace(now=lambda zone: then), timedelta=datetime.timedelta, UTC=datetime.UTC
    )
    with monkeypatch.context() as patched:
        patched.setattr(keys_module, "datetime", fake)
        return Keys.new(folder.name, folder)


def make_trusted_key_folders(root: Path) -> dict[str, Path]:
    """Return the key folders of "server", and of its peers "one" and "two". Trust is mutual."""
    keys = {name: Keys.new(name, root / name) for name in ("server", "one", "two")}
    for name in ("one", "two"):
        keys["server"].trust(name, keys[name].certificate)
        keys[name].trust("server", keys["server"].certificate)
    return {name: each.folder for name, each in keys.items()}
