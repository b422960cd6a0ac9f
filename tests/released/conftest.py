"""The quick tier opens the latest release, and the slow tier the earlier ones. So no release slows `make test`."""

import pytest
from packaging.version import Version

from tests.released.releases import RELEASES

LATEST = max((release for release in RELEASES if "." in release), key=Version)


def pytest_itemcollected(item: pytest.Item) -> None:
    if hasattr(item, "callspec") and item.callspec.params.get("release", LATEST) != LATEST:
        item.add_marker(pytest.mark.slow)
