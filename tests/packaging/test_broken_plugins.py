"""A broken plugin causes a one-line warning that names its package, and all other operators still work."""

from pathlib import Path

import pytest
import torch
from click.testing import CliRunner, Result

import byzflow
from byzflow.actors import resolve
from byzflow.cli import group
from byzflow.config.schemas import Schemas
from byzflow.errors import ActorError, BrokenPlugin, UnknownOperator
from tests.packaging.installed_commands import run_byzflow
from tests.packaging.temporary_plugins import install_plugin, make_plugin_source


def invoke_cli(*arguments: str) -> Result:
    """`byzflow ARGUMENTS`, in this process."""
    return CliRunner().invoke(group, arguments)


def assert_list_command_warns(*words: str) -> Result:
    """`byzflow list` tells it in one line with these words, and lists the others."""
    with pytest.warns(BrokenPlugin) as caught:
        result = invoke_cli("list")
    assert result.exit_code == 0, result.output
    assert "geometric_median" in result.stdout
    (line,) = {str(warning.message) for warning in caught}
    assert "\n" not in line
    for word in words:
        assert word in line
    assert torch.equal(byzflow.aggregate("median", torch.ones(3, 2)), torch.ones(2))  # without a further warning
    return result


def test_a_valid_test_plugin_is_listed(temp_site_packages: Path) -> None:
    install_plugin(temp_site_packages, "acme-rules", make_plugin_source("acme"))
    result = invoke_cli("list")
    assert result.exit_code == 0, result.output
    assert "acme" in result.stdout


@pytest.mark.medium
@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("import no_such_module", ("acme-rules", "does not load", "ModuleNotFoundError", "no_such_module")),
        ("def broken(:", ("acme-rules", "does not load", "SyntaxError")),
        ("raise ImportError('needs libacme\\n  run: acme-setup')", ("acme-rules", "needs libacme", "acme-setup")),
        ("raise SystemExit(0)", ("acme-rules", "does not load", "SystemExit")),
        (
            make_plugin_source("acme", hook="byzflow_agregators"),
            ("acme-rules", "no such hook", "did you mean byzflow_aggregators"),
        ),
        (make_plugin_source("krum"), ("acme-rules", "hides byzflow's own 'krum'")),
        (make_plugin_source(""), ("acme-rules", "with a name")),
        (make_plugin_source("acme").replace("[Rule]", "Rule"), ("acme-rules",)),
        (make_plugin_source("acme").replace("[Rule]", "[Rule()]"), ("acme-rules",)),
        (make_plugin_source("acme").replace("return [Rule]", "return 1 / 0"), ("acme-rules", "ZeroDivisionError")),
        (make_plugin_source("acme", hook="byzflow_attacks"), ("acme-rules", "attack")),
        (
            make_plugin_source("acme").replace("aggregators()", "aggregators(x)"),
            ("acme-rules", "does not load", "hookimpl"),
        ),
        (make_plugin_source("acme").replace("@byzflow.hookimpl", ""), ("acme-rules", "write @byzflow.hookimpl above")),
    ],
    ids=[
        "import error",
        "syntax error",
        "message of two lines",
        "exits",
        "misspelt hook",
        "claims krum",
        "no name",
        "no list",
        "instances",
        "hook raises",
        "wrong hook",
        "hook with an argument",
        "no decorator",
    ],
)
def test_a_broken_plugin_is_named(source: str, words: tuple[str, ...], temp_site_packages: Path) -> None:
    install_plugin(temp_site_packages, "acme-rules", source)
    assert_list_command_warns(*words)


def test_two_packages_with_one_entry_point_name(temp_site_packages: Path) -> None:
    install_plugin(temp_site_packages, "acme-rules", make_plugin_source("acme"), point="rules")
    install_plugin(temp_site_packages, "bolt-rules", make_plugin_source("bolt"), point="rules")
    assert_list_command_warns("acme-rules", "bolt-rules", "both claim", "'rules'")


@pytest.mark.medium
def test_two_plugins_with_one_operator_name(temp_site_packages: Path) -> None:
    install_plugin(temp_site_packages, "acme-rules", make_plugin_source("half"))
    install_plugin(temp_site_packages, "bolt-rules", make_plugin_source("Half"))
    assert_list_command_warns("acme-rules", "bolt-rules", "both claim", "'half'")


def test_a_disabled_plugin_is_not_imported(temp_site_packages: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_plugin(temp_site_packages, "acme-rules", "import no_such_module")
    monkeypatch.setenv("BYZFLOW_DISABLE_PLUGINS", "acme-rules")
    result = invoke_cli("list")
    assert result.exit_code == 0, result.output
    assert "krum" in result.stdout


def test_a_plugin_hides_an_operator_of_byzflow(temp_site_packages: Path) -> None:
    install_plugin(temp_site_packages, "acme-rules", make_plugin_source("krum"))
    assert_list_command_warns("acme-rules", "'krum'")
    assert byzflow.installed().find("krum").package == "acme-rules"
    assert byzflow.parse("median")


def test_workers_and_schemas_of_a_broken_plugin(temp_site_packages: Path) -> None:
    hooks = "@byzflow.hookimpl\ndef byzflow_{}():\n    import no_such_module\n"
    install_plugin(
        temp_site_packages, "acme-rules", "import byzflow\n" + hooks.format("backends") + hooks.format("schemas")
    )
    with pytest.warns(BrokenPlugin, match=r"acme-rules.*byzflow_backends: ModuleNotFoundError"):
        assert resolve("ray:").scheme == "ray"
    with pytest.raises(ActorError, match=r"'acme:'.*acme-rules.*no list"):
        resolve("acme:")
    with pytest.warns(BrokenPlugin, match="byzflow_schemas"), pytest.raises(UnknownOperator, match="acme-rules"):
        Schemas(lambda: byzflow.installed().schemas).find("acme")


@pytest.mark.slow
@pytest.mark.weekly
def test_a_broken_plugin_is_one_warning_in_a_terminal(tmp_path: Path) -> None:
    install_plugin(tmp_path, "acme-rules", "import no_such_module")
    result = run_byzflow("list", path=tmp_path)
    assert result.returncode == 0
    assert "geometric_median" in result.stdout
    assert result.stderr.startswith("byzflow: warning: plugin 'acme_rules' of package acme-rules does not load")
    assert len(result.stderr.splitlines()) == 1

    (tmp_path / "run.toml").write_text('[aggregation]\naggregator = "acme"\n[metrics]\nfile = "rounds.csv"\n')
    result = run_byzflow("run", "run.toml", path=tmp_path)
    assert (result.returncode, result.stdout) == (2, "")
    *_, error = result.stderr.splitlines()
    assert "unknown operator 'acme'" in error
    assert "see the warning above" in error
    assert result.stderr.count("acme-rules does not load: ModuleNotFoundError: No module named 'no_such_module'") == 1
    assert not (tmp_path / "rounds.csv").exists()

    doctor = run_byzflow("doctor", path=tmp_path)
    assert doctor.returncode == 1
    assert "acme-rules" in doctor.stdout
    assert not doctor.stderr
