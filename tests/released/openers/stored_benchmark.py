"""The database of `byzflow benchmark`. A later version trains its own runs, but must not lose these."""

from pathlib import Path

from byzflow.experiments.store import Store

from .tools import program


@program
def database_keeps_its_runs():
    with Store(Path("benchmark.db"), print) as database:
        database.begin([])  # as before further runs
        results = database.read_results()
    return {key[:12]: {name: value for _, name, value in result.metrics} for key, result in sorted(results.items())}
