"""Fixtures for the tests of sites."""

from tests.federation.conftest import _quick_tier_timeouts  # noqa: F401 (a fixture)
