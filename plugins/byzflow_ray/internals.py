"""All private names of Ray that byzflow uses. Each stands in the table, which is checked before a cluster is joined."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path

from byzflow.common.private_names import PrivateNames, check_private_names

PRIVATE_NAMES = (
    PrivateNames("ray._private.services", "canonicalize_bootstrap_address start_api_server"),
    PrivateNames("ray._private.accelerators.tpu", "_get_tpu_metadata"),
    PrivateNames("ray._private.utils", "get_ray_address_file"),
    PrivateNames("ray._private.ray_constants", "ENABLE_RAY_CLUSTER"),
    PrivateNames("ray._raylet:Config", "initialize"),
    PrivateNames("ray._raylet:AuthenticationTokenLoader", "instance reset_cache"),
)
_REPLACEMENT_LOCK = threading.RLock()


def check_all_names() -> None:
    """Raise ByzflowError if Ray lacks a name."""
    check_private_names(PRIVATE_NAMES)


def resolve_address(address: str | None) -> str | None:
    """Return host and port of the cluster that `ray.init(address)` would join, or None if it would start one."""
    resolved: str | None = import_module("ray._private.services").canonicalize_bootstrap_address(address)
    return resolved


def get_address_file() -> Path:
    """Return the file in which `ray start` leaves the address of its cluster."""
    return Path(import_module("ray._private.utils").get_ray_address_file(None))


@contextmanager
def prevent_metadata_requests() -> Iterator[None]:
    """Let a cluster that starts in this block, without a dashboard, ask no metadata address of a cloud.

    Ray has no setting for that. Its API server asks three clouds, and without a dashboard it serves usage statistics
    alone, so it is not started. This process would ask Google for the type of each device that looks like a TPU.
    """
    services = vars(import_module("ray._private.services"))
    tpu = vars(import_module("ray._private.accelerators.tpu"))
    with _REPLACEMENT_LOCK:
        originals = services["start_api_server"], tpu["_get_tpu_metadata"]
        services["start_api_server"] = lambda *arguments, **options: ("", None)  # no URL, no process
        tpu["_get_tpu_metadata"] = lambda key: None  # as outside Google's cloud
        try:
            yield
        finally:
            services["start_api_server"], tpu["_get_tpu_metadata"] = originals


def reload_security_settings() -> None:
    """Make this process use loopback, and the token that its environment holds now."""
    vars(import_module("ray._private.ray_constants"))["ENABLE_RAY_CLUSTER"] = False
    raylet = import_module("ray._raylet")
    raylet.Config.initialize("")
    raylet.AuthenticationTokenLoader.instance().reset_cache()
