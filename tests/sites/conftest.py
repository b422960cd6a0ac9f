"""Fixtures for the tests of sites."""

from tests.federation.conftest import _quick_test_timeouts  # noqa: F401 (a fixture)
