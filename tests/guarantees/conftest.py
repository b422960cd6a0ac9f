"""Flower's wait for more nodes takes no time, and the tests of a file share their ranks."""

from tests.flower.conftest import node_wait_clock  # noqa: F401
from tests.lightning.conftest import _stop_shared_ranks  # noqa: F401
