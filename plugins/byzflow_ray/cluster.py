"""The Ray cluster of this process: one that runs, or a new one for this program alone."""

import os
import secrets
import socket
import warnings
from urllib.parse import urlsplit

from byzflow.errors import ActorError, format_error
from byzflow_ray import internals

CONNECT_TIMEOUT_S = 10.0


def join_cluster(address: str | None = None) -> bool:
    """Join the cluster at this address, or the one that `ray.init()` takes: RAY_ADDRESS, or that of `ray start`.

    If no cluster runs, or only that of another user of this machine, start one for this program alone. Return False if
    this process has joined a cluster before. Raises ActorError without Ray, or if the cluster does not answer.
    """
    try:
        import ray
    except ImportError:
        raise ActorError("ray: workers need Ray: pip install ray") from None
    if ray.is_initialized():
        return False
    internals.check_all_names()
    address = address or os.environ.get("RAY_ADDRESS") or ""
    try:
        if not address and _is_cluster_of_another_user():
            address = "local"
        if "://" not in address:
            address = internals.resolve_address(address or None) or "local"
        if address == "local":
            restrict_next_cluster()
        elif "://" not in address:
            url = urlsplit(f"//{address}")
            socket.create_connection((url.hostname, url.port), CONNECT_TIMEOUT_S).close()  # Ray tries for minutes
        with internals.prevent_metadata_requests(), warnings.catch_warnings():
            warnings.simplefilter("ignore", FutureWarning)  # of later versions, about GPUs that were not asked for
            ray.init(address=address, include_dashboard=False, log_to_driver=False, configure_logging=False)
    except ActorError:
        raise
    except (OSError, RuntimeError, ValueError) as error:
        raise ActorError(
            f"no Ray cluster answers at {address}: {format_error(error)}; start it, or set RAY_ADDRESS, "
            "where local means a new one for this program"
        ) from None
    return True


def _is_cluster_of_another_user() -> bool:
    """Return whether another user started the cluster that Ray finds here. Its owner could run code in this process."""
    try:
        return hasattr(os, "getuid") and internals.get_address_file().stat().st_uid not in (0, os.getuid())
    except OSError as error:  # a file that cannot be looked up may be anybody's
        return not isinstance(error, FileNotFoundError)


def restrict_next_cluster() -> None:
    """Make the next cluster of this process listen on 127.0.0.1 only, and require its token.

    By default Ray listens on all interfaces, and runs any code that it receives there.
    """
    internals.check_all_names()
    settings = {
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": secrets.token_hex(32),
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # "0" means: this machine only, on any system
    }
    os.environ |= settings  # for the processes of the cluster, and for this one if it has not imported Ray yet
    internals.reload_security_settings()
