"""What `byzflow list --json` tells of every installed operator is complete, and true."""

import json
import re
from typing import Any

import pytest
from click.testing import CliRunner

import byzflow
from byzflow.cli import group
from byzflow.operators import Mixing, Operator, PreAggregator, RowsOperator
from byzflow.registry.plugins import normalize_name
from tests.operators.installed_operators import make_operator

CATALOGUE: list[dict[str, Any]] = json.loads(CliRunner().invoke(group, ["list", "--json"]).stdout)
parametrize_catalogue = pytest.mark.parametrize("listing", CATALOGUE, ids=lambda listing: listing["name"])

# The tiers of the catalogue: what ByzFL, ByzPy, Flower and Garfield have, and what the literature adds.
NAMES = """
    mean median trimmed_mean meamed phocas krum multi_krum bulyan geometric_median centered_clipping mda mva smea caf
    cge monna winsorized_mean dnc fltrust faba medoid huber auto_gm aksel clipped_clustering sign_guard foundation_fl
    gas rlr sign_majority flame foolsgold layerwise accidents loss_selection
    nnm bucketing clipping arc momentum normalize
    sign_flip reverse zero_sum ipm opt_ipm alie opt_alie mimic mimic_adaptive min_max min_sum gaussian inf nan zero huge
    fang_krum fang_trimmed_mean dyn_opt rop anti_cge model_replacement hide_in_noise poisoned_fl
""".split()  # noqa: SIM905
ALIASES = {
    "average": "mean", "cwmed": "median", "cwtm": "trimmed_mean", "mean_of_medians": "meamed", "mkrum": "multi_krum",
    "rfa": "geometric_median", "gm": "geometric_median", "cc": "centered_clipping", "brute": "mda", "mea": "smea",
    "norm_filter": "cge", "cenna": "nnm", "static_clipping": "clipping", "adaptive-robust-clipping": "arc",
    "little": "alie", "empire": "ipm", "foe": "ipm", "noise": "gaussian", "Divide-And-Conquer": "dnc",
    "autogm": "auto_gm", "signguard": "sign_guard", "majority_vote": "sign_majority", "stat_opt": "fang_krum",
    "agr_tailored": "dyn_opt", "scaled_sign_flip": "zero_sum", "fl_trust": "fltrust",
}  # fmt: skip


def test_every_operator_is_listed_once() -> None:
    names = [listing["name"] for listing in CATALOGUE]
    assert len(names) == len(set(names))
    assert set(NAMES) <= set(names)
    names_and_aliases = [
        normalize_name(name) for listing in CATALOGUE for name in (listing["name"], *listing["aliases"])
    ]
    assert len(names_and_aliases) == len(set(names_and_aliases)), "a name means one operator"


@pytest.mark.sweep(quick=17)
@pytest.mark.parametrize("alias", ALIASES)
def test_aliases_of_other_libraries_find_it(alias: str) -> None:
    assert byzflow.installed().find(alias).operator.name == ALIASES[alias]


@pytest.mark.sweep(quick=12)
@parametrize_catalogue
def test_no_catalogue_field_is_empty(listing: dict[str, Any]) -> None:
    assert set(listing) >= {
        "name",
        "aliases",
        "kind",
        "class",
        "summary",
        "needs",
        "parameters",
        "plugin",
        "paper",
        "text",
    }
    assert re.fullmatch(r"[a-z][a-z0-9]*(_[a-z0-9]+)*", listing["name"])
    assert listing["kind"] in ("aggregator", "pre-aggregator", "attack")
    assert listing["class"] in ("span", "coordinate", "span, then coordinate", "rows")
    assert listing["plugin"] in {"aggregator": ("byzflow_aggregators", "byzflow_gossip"),
                             "pre-aggregator": ("byzflow_preaggregators",),
                             "attack": ("byzflow_attacks",)}[listing["kind"]]  # fmt: skip
    assert listing["package"] == "byzflow"


@pytest.mark.sweep(quick=12)
@parametrize_catalogue
def test_the_summary_is_one_sentence_or_two_for_a_reader(listing: dict[str, Any]) -> None:
    summary = listing["summary"]
    assert summary[0].isupper() or summary[0] == "`"
    assert summary.endswith(".")
    assert 20 <= len(summary) <= 240
    assert listing["text"].replace("\n", " ").startswith(summary)


@pytest.mark.sweep(quick=12)
@parametrize_catalogue
def test_a_published_source_has_a_link(listing: dict[str, Any]) -> None:
    """What names a year in its text was published; the link is the paper's own or its archive's."""
    published = re.search(r"\b(19[5-9]|20[0-3])\d\b", listing["text"])
    assert bool(listing["paper"]) or not published, (
        f"{listing['name']} names a source of {published and published[0]}, no link"
    )
    if listing["paper"]:
        assert re.fullmatch(
            r"https://(arxiv\.org/abs/\d{4}\.\d{4,5}|doi\.org/10\.\d{4,}/\S+|ojs\.aaai\.org/index\.php/AAAI/article/view/\d+)",
            listing["paper"],
        )


@pytest.mark.sweep(quick=12)
@parametrize_catalogue
def test_every_parameter_is_explained(listing: dict[str, Any]) -> None:
    for parameter in listing["parameters"]:
        assert parameter["help"], parameter["name"]
        assert parameter["accepts"], parameter["name"]
        assert parameter["required"] == (parameter["default"] is None), parameter["name"]
    names = [parameter["name"] for parameter in listing["parameters"]]
    assert len(names) == len(set(names))


def parse_min_senders(text: str, operator: Operator, f: int) -> int:
    """The number of rows that a text such as "2f + 1" names. A text of an unknown form fails the test."""
    if formula := re.match(r"(\d*)f \+ (\d+)\b", text):
        return int(formula[1] or 1) * f + int(formula[2])
    if formula := re.match(r"(reference_index|ddof) \+ 1\b", text):
        return getattr(operator, formula[1]) + 1
    if number := re.match(r"(\d+)($|[,;])", text):
        return int(number[1])
    assert text in ("the minimum of its rule", "the largest minimum of its attacks")
    return max(inner.min_senders for inner in vars(operator).values() if isinstance(inner, Operator))


@pytest.mark.sweep(quick=12)
@parametrize_catalogue
def test_the_validity_is_the_bound_that_is_checked(listing: dict[str, Any]) -> None:
    entry = byzflow.installed().find(listing["name"])
    bounds = [make_operator(entry, f).min_senders for f in range(1, 8)]
    if not listing["needs"]:
        assert set(bounds) == {1}, "it needs some number of rows and does not say so"
        return
    rows = "h" if listing["kind"] == "attack" else "n"
    assert listing["needs"].startswith(f"{rows} >= ")
    needed = [parse_min_senders(listing["needs"].partition(" >= ")[2], make_operator(entry, f), f) for f in range(1, 8)]
    assert all(bound >= need for bound, need in zip(bounds, needed, strict=True))
    assert bounds[-1] == needed[-1] or "or more" in listing["needs"]


@pytest.mark.sweep(quick=12)
@parametrize_catalogue
def test_the_class_is_the_kind_of_operator(listing: dict[str, Any]) -> None:
    cls = byzflow.installed().find(listing["name"]).operator
    assert listing["kind"] != "pre-aggregator" or issubclass(cls, PreAggregator)
    assert (listing["class"].startswith("span")) == issubclass(cls, Mixing)
    assert (listing["class"] == "rows") == issubclass(cls, RowsOperator)
    assert hasattr(cls, "columns") == ("coordinate" in listing["class"])


@pytest.mark.sweep(quick=7, ci=20)
@parametrize_catalogue
def test_show_prints_the_catalogue_entry(listing: dict[str, Any]) -> None:
    for name in (listing["name"], *listing["aliases"], listing["name"].upper().replace("_", "-")):
        shown = json.loads(CliRunner().invoke(group, ["show", name, "--json"]).stdout)
        del shown["places"]
        assert shown == listing
