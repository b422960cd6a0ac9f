"""Red's schema factory: the name of a schema gives the function that runs it."""

import warnings
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from byzflow.common.blocking import run_blocking
from byzflow.config import schemas
from byzflow.config.config import parse_config
from byzflow.config.typed_file import read_config_file
from byzflow.errors import ArgumentError
from byzflow.federation.round_report import History
from byzflow_compat.red import red_config


class _SchemaFactory:
    """The schemas of `byzflow.config.schemas`, called as in Red.

    executor = schema_factory("DecentralizedFederatedLearning", "ring", log)
    history = executor("config.yaml", log)
    """

    register = staticmethod(schemas.schema.register)

    def __call__(self, schema: str, topology: str | None = None, log: Any = None) -> Callable[..., Any]:
        """Return `executor(config, log)`. Raises ValueError for an unknown schema.

        A registered function gets both arguments as they are. The executor of a built-in schema trains, and returns the
        history. Its `config` has Red's keys: a file, a mapping, or an object with upper-case attributes.
        """
        chosen = schemas.schema.find(schema)
        if log is not None:
            log.info(f"schema {schema}: running {chosen.name}")
        if chosen.make in schemas.BUILT_IN:
            return partial(_run_built_in_schema, schema, topology)
        return chosen


schema_factory = _SchemaFactory()


def _run_built_in_schema(schema: str, topology: str | None, config: Any, log: Any = None) -> History:
    keys = _read_red_keys(config)
    keys["federated_learning_schema"] = schema
    if topology:
        keys["federated_learning_topology"] = topology
    source = str(config) if isinstance(config, str | Path) else "config"
    note = warnings.warn if log is None else log.info
    settings = parse_config(red_config.translate(keys, source, note), source)
    federation = schemas.build_on_topology(settings)

    async def train() -> History:
        async with federation:
            return await federation.run(settings.federation.rounds)

    return run_blocking(train())


def _read_red_keys(config: Any) -> dict[str, Any]:
    if isinstance(config, str | Path):
        return dict(read_config_file(config))
    if isinstance(config, Mapping):
        return dict(config)
    names = [name for name in dir(config) if name.isupper() and not name.startswith("_")]
    if not names:
        raise ArgumentError(f"config must be a file, a mapping or an object with Red's keys, got {config!r:.80}")
    return {name.lower(): getattr(config, name) for name in names}
