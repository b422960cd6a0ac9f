"""Addresses of listeners, and the keys that a link to them needs."""

import ipaddress
import warnings
from pathlib import Path
from urllib.parse import urlsplit

from byzflow.errors import ActorError
from byzflow.transport.keys import Keys


def parse_address(url: str, scheme: str = "tcp") -> tuple[str, int]:
    """Return host and port of scheme://host:port. Raises ActorError."""
    parts = urlsplit(url)
    try:
        port = parts.port
    except ValueError:
        port = None
    if parts.scheme != scheme or not parts.hostname or port is None or parts.path or parts.query:
        raise ActorError(f"invalid address {url!r}; expected {scheme}://host:7000")
    return parts.hostname, port


def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach the address."""
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def resolve_keys(host: str, keys: str | Path | Keys | None, plain: bool) -> Keys | None:
    """Return the keys, if any. Raises ActorError without keys, unless `host` is this machine or `plain` is set."""
    if keys is not None:
        return keys if isinstance(keys, Keys) else Keys.open_folder(keys)
    if not is_loopback(host):
        if not plain:
            raise ActorError(
                f"{host} is not this host: give keys=DIR (byzflow keys new), or plain=True to go without; "
                "on the command line --keys DIR, or --plain"
            )
        warnings.warn(f"the link to {host} is neither encrypted nor authenticated", stacklevel=3)
    return None
