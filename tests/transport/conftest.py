"""Fixtures of the transport tests."""

from pathlib import Path

import pytest

from tests.transport.certificates import make_trusted_key_folders


@pytest.fixture(scope="module")
def key_folders(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    return make_trusted_key_folders(tmp_path_factory.mktemp("keys"))
