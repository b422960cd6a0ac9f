"""Flower's wait for more nodes takes no time."""

from tests.flower.conftest import node_wait_clock  # noqa: F401
