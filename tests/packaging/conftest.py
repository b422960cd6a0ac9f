"""Fixtures of the packaging tests."""

from tests.packaging.temporary_plugins import temp_site_packages  # noqa: F401 (a fixture)
