"""Irrelevant changes change no decision."""

import re
from dataclasses import replace

import pytest

from byzflow.verdicts.verdict import WEAK_EVIDENCE
from tests.guarantees.hosts import assert_same_models, run
from tests.guarantees.setups import FLOWER, SERVERS, STARS, Setup, on_setups
from tests.guarantees.sites import Sites


def list_changes(setup):
    changes = {
        "frozen": setup.model != "frozen",
        "order": setup.entry in SERVERS,
        "loss scale": setup.validation != "none",
        "loss offset": setup.entry in FLOWER,
        "resume": True,
    }
    return [change for change, is_possible in changes.items() if is_possible]


def collect_warnings(trace):
    """Return the warnings without those parts that follow from the weights, which are compared themselves."""
    lines = [line.replace(f" {WEAK_EVIDENCE}", "") for line in trace.warnings if not line.startswith("low share")]
    return {re.sub(r"(?:(?:not )?used in|N% of its usual share)[^,]*, ", "", line) for line in lines}


@on_setups(5)
def test_a_clear_attacker_meets_the_same_decisions(setup, subtests):
    sites = Sites(setup, rounds=8, lie="reversed")
    changes = list_changes(setup)
    usual, *others = run(*(replace(sites, change=change) for change in ("", *changes)))
    for change, trace in zip(changes, others, strict=True):
        with subtests.test(change):
            assert_same_models(usual, trace, setup)
            if setup.rule == "auto" or change != "frozen":  # coordinate-wise rules report a mean over all coordinates
                assert trace.weights == [pytest.approx(weights, abs=0.01) for weights in usual.weights]
            if change != "resume":  # a resumed run repeats warnings, and counts its rounds anew
                assert collect_warnings(trace) == collect_warnings(usual)


@on_setups(5, entry=FLOWER, rule=["auto"], validation=["none"], participation=["all"], sizes=["equal"])
def test_a_reported_loss_that_passes_through_zero_accuses_nobody(setup):
    usual, shifted = run(*(Sites(setup, rounds=20, change=change) for change in ("", "loss offset")))
    assert collect_warnings(shifted) == collect_warnings(usual)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("entry", SERVERS)
def test_the_order_of_the_replies_changes_no_bucket(entry):
    setup = Setup(entry, rule="bucketing|median")
    assert_same_models(*run(*(Sites(setup, lie="reversed", change=change) for change in ("", "order"))), setup)


@on_setups(
    5,
    entry=[*STARS, "gossip"],
    rule=["auto"],
    f=["given"],
    validation=["none"],
    participation=["all"],
    sizes=["equal"],
    model=["plain"],
)
def test_a_frozen_array_hides_no_drift(setup):
    assert_same_models(*run(*(Sites(setup, rounds=30, lie="drift", change=change) for change in ("", "frozen"))), setup)


@on_setups(
    5,
    validation=["server_loss", "ClientLoss"],
    participation=["all"],
    sizes=["equal"],
    model=["plain", "half"],
)
def test_a_frozen_array_hides_no_wrong_loss(setup):
    plain, frozen = run(*(Sites(setup, has_blind_loss=True, change=change) for change in ("", "frozen")))
    warning = next(line for line in plain.warnings if "may ignore its argument" in line)
    assert warning in frozen.warnings
