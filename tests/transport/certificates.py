"""TLS keys for tests: with a backdated certificate, and with mutual trust."""

import datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from byzflow.transport import keys as keys_module
from byzflow.transport.keys import Keys


def make_backdated_keys(monkeypatch: pytest.MonkeyPatch, folder: Path, days: int = 20 * 365) -> Keys:
    """Keys whose certificate was made so many days ago."""
    issue_time = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=days)
    fake_datetime = SimpleNamespace(
        datetime=SimpleNamespace(now=lambda zone: issue_time), timedelta=datetime.timedelta, UTC=datetime.UTC
    )
    with monkeypatch.context() as patched:
        patched.setattr(keys_module, "datetime", fake_datetime)
        return Keys.new(folder.name, folder)


def make_trusted_key_folders(root: Path) -> dict[str, Path]:
    """Return the key folders of "server", and of its peers "one" and "two". Trust is mutual."""
    keys = {name: Keys.new(name, root / name) for name in ("server", "one", "two")}
    for name in ("one", "two"):
        keys["server"].trust(name, keys[name].certificate)
        keys[name].trust("server", keys["server"].certificate)
    return {name: peer_keys.folder for name, peer_keys in keys.items()}
