"""The quick tier opens the latest release, and the slow tier the earlier ones. So no release slows `make test`."""

import pytest

from tests.released.releases import LATEST_RELEASE


def pytest_itemcollected(item: pytest.Item) -> None:
    if hasattr(item, "callspec") and item.callspec.params.get("release", LATEST_RELEASE) != LATEST_RELEASE:
        item.add_marker(pytest.mark.slow)
