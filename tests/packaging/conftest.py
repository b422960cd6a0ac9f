"""Fixtures of the packaging tests."""

from tests.packaging.temporary_plugins import site  # noqa: F401 (a fixture)
