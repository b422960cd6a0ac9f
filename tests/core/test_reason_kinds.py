"""Decisions follow the kind of a reason, and not its words."""

import ast
import re

import pytest

from byzflow.errors import NonFiniteRows, error_from_wire, error_to_wire, format_error
from byzflow.federation import RoundReport
from byzflow.verdicts.evidence import FILTERED
from byzflow.verdicts.participants import FILTER
from byzflow.verdicts.rounds import Round
from byzflow.verdicts.verdict import NAMING_STEP, NEXT_STEPS, judge_rounds
from tests.core.source_code import list_ast_nodes, read_sources

NAMES = "node 1", "node 2", "node 3"
TEXT_READERS = {
    "byzflow.actors.conformance": "an error that it has raised itself",
    "byzflow.config.key_table": "the descriptions of the keys",
    "byzflow.config.typed_file": "errors of msgspec and tomllib",
    "byzflow.errors": "errors of torch's loaders",
    "byzflow.verdicts.evidence": "files of version 0.7",
    "byzflow_flower.robust.log_filter": "Flower's log",
    "byzflow_lightning.ddp.stalls.watch": "errors of torch's loaders",
    "byzflow_ray.tasks": "errors of Ray",
}
TEXT_NAME = re.compile("reason|message|sentence|description|problem|warning|claim|evidence|error|head|msg")


def is_phrase_search(node):
    if isinstance(node, ast.Compare) and isinstance(node.ops[0], ast.In | ast.NotIn):
        phrase, text = node.left, node.comparators[0]
    elif isinstance(node, ast.Call) and getattr(node.func, "attr", "") in ("startswith", "endswith"):
        phrase, text = node.args[0], node.func.value
    else:
        return False
    has_words = isinstance(phrase, ast.Constant) and re.search("[a-z:] | [a-z]", str(phrase.value))
    return bool(has_words and TEXT_NAME.search(ast.unparse(text)))


@pytest.mark.medium
def test_only_the_readers_of_other_texts_search_for_phrases():
    modules = {module for module, code in read_sources().items() if any(map(is_phrase_search, list_ast_nodes(code)))}
    assert modules == TEXT_READERS.keys()


@pytest.mark.parametrize(
    ("error", "is_invalid"), [(NonFiniteRows("reworded"), False), (KeyError("the column 'NaN or Inf'"), True)]
)
def test_a_run_diverges_by_the_type_of_its_error(error, is_invalid):
    report = RoundReport(0, 0.0, (0,), errors={0: format_error(error_from_wire(error_to_wire(error)))})
    assert bool(report.fault()) == is_invalid


@pytest.mark.parametrize(("claim", "lacks_name"), [("12 examples", True), ("site='few examples'", False)])
def test_only_a_client_without_a_name_gets_the_advice_on_names(claim, lacks_name):
    rounds = [Round(k, NAMES, suspects={"node 3": "far"}, claims={"node 3": claim}) for k in range(1, 6)]
    assert (NAMING_STEP in judge_rounds(rounds).advice) == lacks_name


@pytest.mark.parametrize(("reason", "filtered"), [("reworded", ["node 3"]), (FILTERED, [])])
def test_the_advice_on_a_filter_follows_its_decision(reason, filtered):
    rounds = [Round(k, NAMES, suspects={}, exclusions={"node 3": reason}, filtered=filtered) for k in range(1, 9)]
    assert (NEXT_STEPS[FILTER] in judge_rounds(rounds).advice) == bool(filtered)
