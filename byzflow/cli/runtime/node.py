"""`byzflow node`: run one node of a federation in which each node is a process, on one machine or on many."""

import logging
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from byzflow.cli.stdout import json_option
from byzflow.errors import MAX_MESSAGE_CHARS, sanitize_line, sanitize_text


@click.command(name="node", short_help="Run one node of a federation over TCP.")
@click.argument("file", type=click.Path())
@click.option("--id", "id", required=True, metavar="ID", help="The node to run: 0, 1, ..., or server.")
@click.option("--set", "overrides", multiple=True, metavar="KEY=VALUE", help="Override a config key.")
@click.option("--resume", is_flag=True, help="Resume from the checkpoint, if one exists.")
@click.option("--keys", type=click.Path(path_type=Path), help="TLS key folder; required for remote connections.")
@click.option("--plain", is_flag=True, help="Disable encryption and authentication, with a warning.")
@json_option("Print a line of JSON for each round, and one at the end.")
def command(
    file: str, id: str, overrides: tuple[str, ...], resume: bool, keys: Path | None, plain: bool, as_json: bool
) -> None:
    """Run one node of a deployed federation. `byzflow run` simulates the same config FILE in one process."""
    with open_node_log(id, err=as_json) as log:
        from byzflow.cli.runtime.node_work import run_node

        run_node(file, id, (*overrides, *(["federation.resume=true"] if resume else [])), keys, plain, as_json, log)


class _NodeLogHandler(logging.Handler):
    def __init__(self, id: str, err: bool) -> None:
        super().__init__()
        self.id, self.err = id, err
        self.setFormatter(logging.Formatter("%(asctime)s %(level)s [%(node)s] %(message)s", "%Y-%m-%dT%H:%M:%S%z"))

    def emit(self, record: logging.LogRecord) -> None:
        record.level, record.node = record.levelname.lower(), self.id
        line = sanitize_text(self.format(record), MAX_MESSAGE_CHARS).replace("\n", " ")  # it may quote a file or a peer
        click.echo(line if hasattr(record, "is_table") else sanitize_line(line), err=self.err)


@contextmanager
def open_node_log(id: str, err: bool) -> Iterator[logging.Logger]:
    """Print all that byzflow logs, warnings included, as lines of this node; on standard error if `err` is set."""
    package_log, node_logger = logging.getLogger("byzflow"), logging.getLogger("byzflow.node")
    handler = _NodeLogHandler(id, err)
    before = package_log.propagate, node_logger.level
    with warnings.catch_warnings():
        warnings.showwarning = lambda message, *_: node_logger.warning("%s", message)
        package_log.addHandler(handler)
        package_log.propagate = False  # else each line is there twice
        node_logger.setLevel(logging.INFO)
        try:
            yield node_logger
        finally:
            package_log.removeHandler(handler)
            package_log.propagate = before[0]
            node_logger.setLevel(before[1])
