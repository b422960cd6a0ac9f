"""A command that prints data prints nothing else, in whichever way a plugin writes to standard output."""

import json

import pytest

from tests.packaging.installed_commands import run_byzflow, run_command
from tests.packaging.temporary_plugins import install_plugin, make_plugin_source
from tests.preloaded import preloaded_python
from tests.tiers import weekly_case

pytestmark = pytest.mark.slow

NOISE = """
import atexit, logging, os, sys

log = logging.Logger("acme")
log.addHandler(logging.StreamHandler(sys.__stdout__))

def make_noise():
    print("noise of print")
    log.warning("noise of a handler")
    os.write(1, b"noise of a library")

make_noise()
atexit.register(make_noise)
"""
PLUGIN = NOISE + make_plugin_source("acme").replace("return x[0]", "make_noise(); return x[0]")
RUN = """
[data]
name = "digits"
[nodes]
count = 4
[federation]
rounds = 1
"""
SWEEP = RUN + '[sweep.each]\n"aggregation.aggregator" = ["acme"]\n'


def run_beside_plugin(folder, command):
    if not (folder / "run.toml").exists():
        install_plugin(folder, "acme-rules", PLUGIN)
        (folder / "run.toml").write_text(RUN + '[aggregation]\naggregator = "acme"\n')
        (folder / "sweep.toml").write_text(SWEEP)
    result = run_byzflow(*command.split(), path=folder)
    assert result.returncode == 0, result.stderr
    for source in "print", "a handler", "a library":
        assert f"noise of {source}" in result.stderr
    return result.stdout


@pytest.mark.parametrize(
    "command",
    [
        "show acme",
        "list",
        weekly_case("run run.toml"),
        weekly_case("run run.toml --check"),
        weekly_case("theory acme --n 5 --f 1"),
        weekly_case("advise complete --nodes 5 --aggregator acme"),
        weekly_case("doctor"),
    ],
)
def test_json_is_all_that_a_command_prints(tmp_path, command):
    assert json.loads(run_beside_plugin(tmp_path, f"{command} --json"))


@pytest.mark.weekly
def test_a_sweep_and_its_report_print_only_their_data(tmp_path):
    assert json.loads(run_beside_plugin(tmp_path, "sweep sweep.toml --json --on process: --jobs 1"))
    assert "noise" not in run_beside_plugin(tmp_path, "report sweep.toml --format bib")


def test_a_script_keeps_its_output_after_a_command_and_gets_none_of_a_plugin(tmp_path):
    install_plugin(tmp_path, "acme-rules", PLUGIN)
    script = (
        "import atexit, byzflow.cli\natexit.register(print, 'last')\ntry: byzflow.cli.main()\nfinally: print('own')"
    )
    result = run_command(preloaded_python(), "-c", script, "list", "--json", path=tmp_path)
    assert "noise of print" not in result.stdout
    assert "noise of print" in result.stderr
    assert result.stdout.split()[-2:] == ["own", "last"]
