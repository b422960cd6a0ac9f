"""The backends that belong to URL schemes."""

from collections.abc import Callable
from pkgutil import resolve_name
from typing import Any

from byzflow.actors.backend import Backend
from byzflow.errors import ActorError, suggest_names

# Imported when first used. Plugins add others by the hook `byzflow_backends`.
BUILT_IN = {
    "thread": "byzflow.actors.thread:ThreadBackend",
    "process": "byzflow.actors.process:ProcessBackend",
    "cuda": "byzflow.actors.cuda:CudaBackend",
    "tcp": "byzflow.actors.tcp:TcpBackend",
}


def resolve(backend: str | Backend | Callable[[], Backend], **options: Any) -> Backend:
    """Return a new worker for a URL such as "thread:" or "tcp://host:7000". "thread" works, too.

    Raises ActorError for an unknown scheme, with a suggestion.
    """
    if isinstance(backend, Backend):
        return backend
    if not isinstance(backend, str):
        return backend()
    url = backend if ":" in backend else f"{backend}:"
    scheme = url.partition(":")[0]
    if scheme in BUILT_IN:
        backend_class: type[Backend] = resolve_name(BUILT_IN[scheme])
        return backend_class.from_url(url, **options)
    from byzflow.registry.plugins import installed

    plugin_backends: dict[str, type[Backend]] = dict(installed().backends)
    if scheme not in plugin_backends:
        suggestion = suggest_names(scheme, {*BUILT_IN, *plugin_backends})
        raise ActorError(f"no backend for {backend!r}; {suggestion}{installed().missing}")
    return plugin_backends[scheme].from_url(url, **options)
