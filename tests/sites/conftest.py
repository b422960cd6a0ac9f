"""Fixtures for the tests of sites."""

from tests.federation.conftest import _patient_nodes  # noqa: F401 (a fixture)
