"""Invoke byzflow's commands in this process."""

from click.testing import CliRunner, Result

from byzflow.cli import group


def invoke_cli(*arguments):
    return CliRunner().invoke(group, list(map(str, arguments)))


def invoke_try(*arguments: str) -> Result:
    return CliRunner().invoke(group, ["try", *arguments])
