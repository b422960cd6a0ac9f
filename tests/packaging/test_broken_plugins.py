"""Each way in which a plugin can be wrong is one line that names its package, and costs nothing but the plugin."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner, Result

import byzflow
from byzflow.actors import resolve
from byzflow.cli import group
from byzflow.config.schemas import Schemas
from byzflow.errors import ActorError, BrokenPlugin, UnknownOperator
from tests.packaging import stranger

RULE = """
import byzflow
from dataclasses import dataclass

@dataclass(frozen=True)
class Rule(byzflow.CoordinateWise):
    name = {name!r}
    def columns(self, x):
        return x[0]

@byzflow.hookimpl
def {hook}():
    return [Rule]
"""


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder that this process finds packages in, and forgets afterwards."""
    monkeypatch.syspath_prepend(tmp_path)
    byzflow.installed.cache_clear()
    yield tmp_path
    byzflow.installed.cache_clear()
    for module in {file.stem for file in tmp_path.glob("*.py")} & set(sys.modules):
        del sys.modules[module]


def install(site: Path, package: str, source: str, point: str = "") -> None:
    """A package of one module, with metadata as pip leaves it."""
    module = package.replace("-", "_")
    (site / f"{module}.py").write_text(source)
    info = site / f"{module}-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {package}\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text(f"[byzflow]\n{point or module} = {module}\n")


def rule(name: str, hook: str = "byzflow_aggregators") -> str:
    return RULE.format(name=name, hook=hook)


def run(*arguments: str) -> Result:
    """`byzflow ARGUMENTS`, in this process."""
    return CliRunner().invoke(group, arguments)


def says(*words: str) -> Result:
    """`byzflow list` tells it in one line with these words, and lists the others."""
    with pytest.warns(BrokenPlugin) as told:
        done = run("list")
    assert done.exit_code == 0, done.output
    assert "geometric_median" in done.stdout
    (line,) = {str(each.message) for each in told}
    assert "\n" not in line
    for word in words:
        assert word in line
    assert torch.equal(byzflow.aggregate("median", torch.ones(3, 2)), torch.ones(2))  # without a further warning
    return done


def test_a_valid_test_plugin_is_listed(site: Path) -> None:
    install(site, "acme-rules", rule("acme"))
    done = run("list")
    assert done.exit_code == 0, done.output
    assert "acme" in done.stdout


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("import no_such_module", ("acme-rules", "does not load", "ModuleNotFoundError", "no_such_module")),
        ("def broken(:", ("acme-rules", "does not load", "SyntaxError")),
        ("raise ImportError('needs libacme\\n  run: acme-setup')", ("acme-rules", "needs libacme", "acme-setup")),
        ("raise SystemExit(0)", ("acme-rules", "does not load", "SystemExit")),
        (rule("acme", hook="byzflow_agregators"), ("acme-rules", "no such hook", "did you mean byzflow_aggregators")),
        (rule("krum"), ("byzflow_aggregators", "acme-rules", "both claim", "'krum'")),
        (rule(""), ("acme-rules", "with a name")),
        (rule("acme").replace("[Rule]", "Rule"), ("acme-rules",)),
        (rule("acme").replace("[Rule]", "[Rule()]"), ("acme-rules",)),
        (rule("acme").replace("return [Rule]", "return 1 / 0"), ("acme-rules", "ZeroDivisionError")),
        (rule("acme", hook="byzflow_attacks"), ("acme-rules", "attack")),
        (rule("acme").replace("aggregators()", "aggregators(x)"), ("acme-rules", "does not load", "hookimpl")),
        (rule("acme").replace("@byzflow.hookimpl", ""), ("acme-rules", "write @byzflow.hookimpl above")),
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
def test_a_broken_plugin_is_named(source: str, words: tuple[str, ...], site: Path) -> None:
    install(site, "acme-rules", source)
    says(*words)


def test_two_packages_with_one_entry_point_name(site: Path) -> None:
    install(site, "acme-rules", rule("acme"), point="rules")
    install(site, "bolt-rules", rule("bolt"), point="rules")
    says("acme-rules", "bolt-rules", "both claim", "'rules'")


def test_two_plugins_with_one_operator_name(site: Path) -> None:
    install(site, "acme-rules", rule("half"))
    install(site, "bolt-rules", rule("Half"))
    says("acme-rules", "bolt-rules", "both claim", "'half'")


def test_a_disabled_plugin_is_not_imported(site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(site, "acme-rules", "import no_such_module")
    monkeypatch.setenv("BYZFLOW_DISABLE_PLUGINS", "acme-rules")
    done = run("list")
    assert done.exit_code == 0, done.output
    assert "krum" in done.stdout


def test_aliases_of_a_name_claimed_twice_work(site: Path) -> None:
    install(site, "acme-rules", rule("krum"))
    says("acme-rules", "'krum'")
    with pytest.raises(UnknownOperator, match=r"unknown operator 'krum'.*acme-rules.* both claim"):
        byzflow.parse("krum", f=1)
    assert byzflow.parse("median")


def test_workers_and_schemas_of_a_broken_plugin(site: Path) -> None:
    hooks = "@byzflow.hookimpl\ndef byzflow_{}():\n    import no_such_module\n"
    install(site, "acme-rules", "import byzflow\n" + hooks.format("backends") + hooks.format("schemas"))
    with pytest.warns(BrokenPlugin, match="acme-rules has no list for byzflow_backends: ModuleNotFoundError"):
        assert resolve("ray:").scheme == "ray"
    with pytest.raises(ActorError, match=r"no backend for 'acme:'.*acme-rules has no list"):
        resolve("acme:")
    with pytest.warns(BrokenPlugin, match="byzflow_schemas"), pytest.raises(UnknownOperator, match="acme-rules"):
        Schemas(lambda: byzflow.installed().schemas).find("acme")


@pytest.mark.slow
def test_a_broken_plugin_is_one_warning_in_a_terminal(tmp_path: Path) -> None:
    install(tmp_path, "acme-rules", "import no_such_module")
    done = stranger.byzflow("list", path=tmp_path)
    assert done.returncode == 0
    assert "geometric_median" in done.stdout
    assert done.stderr.startswith("byzflow: warning: plugin 'acme_rules' of package acme-rules does not load")
    assert len(done.stderr.splitlines()) == 1

    (tmp_path / "run.toml").write_text('[aggregation]\naggregator = "acme"\n[metrics]\nfile = "rounds.csv"\n')
    done = stranger.byzflow("run", "run.toml", path=tmp_path)
    assert (done.returncode, done.stdout) == (2, "")
    *_, error = done.stderr.splitlines()
    assert "unknown operator 'acme'" in error
    assert "see the warning above" in error
    assert done.stderr.count("acme-rules does not load: ModuleNotFoundError: No module named 'no_such_module'") == 1
    assert not (tmp_path / "rounds.csv").exists()

    doctor = stranger.byzflow("doctor", path=tmp_path)
    assert doctor.returncode == 1
    assert "acme-rules" in doctor.stdout
    assert not doctor.stderr
