"""Turn off telemetry before Flower is imported, and hide the deprecation warnings of its dependencies."""

import os
import warnings

os.environ.setdefault("FLWR_TELEMETRY_ENABLED", "0")
os.environ.setdefault("FLWR_DISABLE_UPDATE_CHECK", "1")

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    import flwr.serverapp.strategy  # noqa: F401
