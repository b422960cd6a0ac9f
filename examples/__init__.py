"""Example programs. This file lets tests import them, although Opacus installs a package of the same name."""
