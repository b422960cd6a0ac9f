"""The name "auto" stands for the advised rule of its kind of run, and yields to a plugin."""

import json
import re

import pytest
import torch
from click.testing import CliRunner

import byzflow
from byzflow.aggregation.participation import resolve_aggregator
from byzflow.cli import group
from byzflow.errors import BrokenPlugin, SpecError, UnknownOperator
from byzflow.ledger import _format_operator
from byzflow.registry.auto import ADVISED, names_auto
from byzflow.registry.spec import parse_stored
from tests.core.source_code import read_sources
from tests.packaging.temporary_plugins import (
    install_plugin,
    make_plugin_source,
    temp_site_packages,  # noqa: F401 (a fixture)
)
from tests.released.future_release import patch_auto_rule

SINGLE_CALL = ADVISED["single call"]


@pytest.mark.parametrize(
    ("spec", "f", "expected"),
    [
        ("auto", 2, f"{SINGLE_CALL}(f=2)"),
        (" AUTO() ", 1, f"{SINGLE_CALL}(f=1)"),
        ("auto(f=3)", None, f"{SINGLE_CALL}(f=3)"),
        ("auto", 0, "mean"),
        ("auto(f=0)", 2, "mean"),
        ("direction_filter | auto", 2, f"direction_filter | {SINGLE_CALL}(f=2)"),
        ("clipping(c=2.0)|auto", 0, "clipping(c=2.0) | mean"),
        ("layerwise(rule=auto)", 1, f"layerwise(rule={SINGLE_CALL}(f=1))"),
        ("layerwise(rule=nnm | auto)", 1, f"layerwise(rule=nnm(f=1) | {SINGLE_CALL}(f=1))"),
    ],
)
def test_auto_is_parsed_as_its_rule(spec: str, f: int | None, expected: str) -> None:
    assert byzflow.parse(spec, f) == byzflow.parse(expected)


@pytest.mark.parametrize(
    ("spec", "f", "message"),
    [
        ("auto", None, "auto needs f"),
        ("auto(tau=2)", 1, "only f"),
        ("auto(f=-1)", 1, "only f"),
        ("auto | mean", 1, "last"),
    ],
)
def test_a_wrong_use_is_refused(spec: str, f: int | None, message: str) -> None:
    with pytest.raises(SpecError, match=message):
        byzflow.parse(spec, f)


def test_other_words_are_left_alone() -> None:
    assert not any(map(names_auto, ["auto_gm", "krum(neighbors=auto)", "krum(neighbors='| auto')", None]))
    with pytest.raises(UnknownOperator, match="mean auto"):
        byzflow.parse("atuo", 1, kind="aggregator")
    with pytest.raises(UnknownOperator):
        byzflow.attack("auto", torch.ones(3, 2), f=1)


def test_plain_calls_take_a_rule_without_history(monkeypatch: pytest.MonkeyPatch) -> None:
    updates = torch.randn(7, 30, generator=torch.Generator().manual_seed(0))
    for advised in (SINGLE_CALL, "median"):  # the parser's cache does not keep an earlier rule
        patch_auto_rule(monkeypatch, "single call", advised)
        assert torch.equal(byzflow.aggregate("auto", updates, f=2), byzflow.aggregate(advised, updates, f=2))
        assert byzflow.theory("auto", 7, 2) == byzflow.theory(advised, 7, 2)
        malicious = [
            byzflow.attack("opt_ipm(evaluations=20)", updates, f=2, against=name) for name in ("auto", advised)
        ]
        assert torch.equal(*malicious)


def test_gossip_has_its_own_rule() -> None:
    assert str(resolve_aggregator("auto", 1, own=True)) == "screened_gossip(f=1, damp_drift=true)"
    assert resolve_aggregator("auto(f=1)", own=True) == resolve_aggregator("auto", 1, own=True)


def test_files_hold_the_rule_and_never_the_name() -> None:
    assert _format_operator("auto(f=1)") == f"{SINGLE_CALL}(f=1)"
    with pytest.raises(UnknownOperator):
        parse_stored("auto(f=1)")


def test_a_plugin_keeps_the_name(temp_site_packages) -> None:  # noqa: F811
    install_plugin(temp_site_packages, "acme-rules", make_plugin_source("auto"))
    with pytest.warns(BrokenPlugin, match="hides byzflow's own 'auto'"):
        assert type(byzflow.parse("auto")).__module__ == "acme_rules"
    assert "acme-rules" in CliRunner().invoke(group, ["show", "auto"]).output


def test_auto_never_takes_a_plugin_that_hides_its_rule(temp_site_packages) -> None:  # noqa: F811
    install_plugin(temp_site_packages, "acme-rules", make_plugin_source(SINGLE_CALL))
    with pytest.warns(BrokenPlugin), pytest.raises(SpecError, match="acme-rules hides it"):
        byzflow.parse("auto", 1)


def test_commands_tell_of_auto() -> None:
    def invoke_cli(*arguments: str) -> str:
        result = CliRunner().invoke(group, arguments)
        assert result.exit_code == 0, result.output
        return result.output

    assert "byzflow show auto" in invoke_cli("list")
    text = json.loads(invoke_cli("show", "auto", "--json"))["text"]
    assert [kind for kind, advised in ADVISED.items() if advised not in text] == ["ddp chain"]  # new runs refuse it
    assert SINGLE_CALL in invoke_cli("show", "auto")
    assert "adaptive_mean" in invoke_cli("theory", "auto", "--n", "10", "--f", "2")
    assert "screened_gossip" in invoke_cli("advise", "k_regular:4", "--nodes", "10", "--aggregator", "auto")


def test_no_error_recommends_an_aggregator_that_the_manual_calls_unsafe():
    advice = re.compile(r"\b(use|take|try|choose) ['\"]?(arc|caf|ios|bounded_mean)\b")
    assert [module for module, code in read_sources().items() if advice.search(code)] == []
