"""`RobustServer`: senders in any order, malformed updates, its state, its audit, trust and validation data."""

import io
import json
import math
import random

import numpy as np
import pytest
import torch
from click.testing import CliRunner

import byzflow
from byzflow.cli import group
from byzflow.engine import result
from byzflow.errors import ArgumentError, CheckpointError, RowsError, SpecError

SITES = ("Graz", "Leeds", "Lyon", "Porto", "Riga", "Turku", "Zug")


def draw_updates(round, senders=SITES, scales=None):
    """Return noisy updates that point one way. `scales` multiplies those of some senders."""
    updates = {}
    for sender in senders:
        generator = torch.Generator().manual_seed(random.Random(f"{sender} {round}").getrandbits(32))
        arrays = {"weight": torch.randn(20, 15, generator=generator), "bias": torch.randn(20, generator=generator)}
        updates[sender] = {name: (scales or {}).get(sender, 1) * (1 + array) for name, array in arrays.items()}
    return updates


def run_rounds(server, rounds, **options):
    return [server.aggregate(draw_updates(round, **options), start=0) for round in rounds]


def test_the_order_of_arrival_changes_nothing():
    expected = run_rounds(byzflow.RobustServer(f=2), range(6), scales={"Lyon": -1})
    server = byzflow.RobustServer(f=2)
    for round, outcome in enumerate(expected):
        shuffled = random.Random(round).sample(SITES, len(SITES))
        actual = server.aggregate(draw_updates(round, shuffled, {"Lyon": -1}), start=0)
        torch.testing.assert_close(actual.value, outcome.value, rtol=0, atol=0)
    assert list(actual.excluded) == ["Lyon"]
    assert actual.weights["Lyon"] == 0
    assert byzflow.make_verdict(server).suspects == ["Lyon"]


def test_an_excluded_sender_gains_nothing_by_leaving(caplog):
    server = byzflow.RobustServer(f=2)
    run_rounds(server, range(4), scales={"Lyon": -1})
    run_rounds(server, range(4, 9), senders=[*SITES[3:], 7, "Cork"])
    assert run_rounds(server, [9], scales={"Lyon": -1})[0].weights["Lyon"] == 0
    assert caplog.text.count("Lyon is excluded") == 1


@pytest.mark.parametrize(
    "corrupt",
    [
        lambda update: update | {"bias": update["bias"] * math.nan},
        lambda update: update | {"bias": update["bias"][:-1]},
        lambda update: {"weight": update["weight"]},
        lambda update: update | {"more": torch.ones(1)},
        lambda update: update["weight"],
        lambda update: "text",
    ],
    ids=["NaN", "shape", "missing array", "further array", "no mapping", "text"],
)
@pytest.mark.parametrize("trusted", [(), ["Graz"]])
def test_a_malformed_update_is_rejected_also_if_it_is_first_or_trusted(corrupt, trusted):
    updates = draw_updates(0)
    outcome = byzflow.RobustServer(f=2, trusted_nodes=trusted).aggregate(
        updates | {"Graz": corrupt(updates["Graz"])}, start=0
    )
    assert list(outcome.rejected) == ["Graz"]
    assert sorted(outcome.weights) == list(SITES[1:])
    assert 0.8 < outcome.value["weight"].mean() < 1.2


@pytest.mark.parametrize("honest", range(4))
def test_f_holds_when_honest_senders_are_missing(honest):
    server = byzflow.RobustServer(f=2)
    run_rounds(server, [0])
    updates = draw_updates(1, SITES[: 2 + honest], dict.fromkeys(SITES[:2], -1e6))
    assert server.aggregate(dict.fromkeys(SITES) | updates, start=0).value["weight"].abs().max() < 10


def test_a_round_without_updates_is_zero_or_an_error():
    server = byzflow.RobustServer(f=1)
    with pytest.raises(RowsError):
        server.aggregate(dict.fromkeys(SITES), start=0)
    run_rounds(server, [0])
    assert not server.aggregate({}, start=0).value["bias"].any()


@pytest.mark.parametrize(
    "convert",
    [lambda u: u["weight"], lambda u: u["bias"].half(), lambda u: u["weight"].numpy(), lambda u: [*u.values()], dict],
    ids=["tensor", "half", "numpy", "list", "state dict"],
)
def test_it_takes_what_aggregate_takes_and_changes_no_update(convert):
    updates = {sender: convert(update) for sender, update in draw_updates(0).items()}
    value = byzflow.RobustServer("trimmed_mean", f=2).aggregate(updates).value
    expected = byzflow.aggregate("trimmed_mean", list(updates.values()), f=2)
    assert type(value) is type(expected)
    torch.testing.assert_close(value, expected)
    byzflow.RobustServer(f=2).aggregate(updates, start=0)
    torch.testing.assert_close(updates, {sender: convert(update) for sender, update in draw_updates(0).items()})


def test_a_saved_state_continues_exactly():
    whole = byzflow.RobustServer(f=2)
    run_rounds(whole, range(4), scales={"Lyon": -1})
    file = io.BytesIO()
    torch.save(whole.state_dict(), file)
    file.seek(0)
    resumed = byzflow.RobustServer(f=2)
    resumed.load_state_dict(torch.load(file, weights_only=True))
    expected, actual = (run_rounds(server, [4], scales={"Lyon": -1})[0] for server in (whole, resumed))
    torch.testing.assert_close(actual.value, expected.value, rtol=0, atol=0)
    assert list(actual.excluded) == ["Lyon"]


@pytest.mark.parametrize("state", [byzflow.RobustServer("krum", f=1).state_dict, dict, lambda: {"format": 10**6}])
def test_another_state_is_refused(state):
    with pytest.raises(CheckpointError):
        byzflow.RobustServer(f=1).load_state_dict(state())


def test_report_reads_the_audit(tmp_path):
    server = byzflow.RobustServer(f=2, trusted_nodes=["Zug"], audit_file=tmp_path / "audit.jsonl")
    run_rounds(server, range(8), scales={"Lyon": -1})
    last = json.loads((tmp_path / "audit.jsonl").read_text().splitlines()[-1])
    assert (list(last["excluded"]), last["trusted"]) == (["Lyon"], ["Zug"])
    report = CliRunner().invoke(group, ["report", str(tmp_path / "audit.jsonl"), "--format", "json"])
    assert json.loads(report.stdout)["suspects"] == ["Lyon"]


def test_declared_sizes_weigh_the_senders():
    outcome = byzflow.RobustServer(f=1, sizes={"Graz": 200, "Leeds": 100}).aggregate(draw_updates(0), start=0)
    assert outcome.weights["Graz"] > 1.5 * outcome.weights["Riga"]


@pytest.mark.parametrize(
    ("call", "error", "words"),
    [
        (lambda: byzflow.RobustServer("huber"), SpecError, "threshold"),
        (lambda: byzflow.RobustServer("krum").aggregate(dict.fromkeys("abc", torch.ones(1))), RowsError, "5 senders"),
        (lambda: byzflow.RobustServer("fltrust"), SpecError, "update of the server"),
        (lambda: byzflow.RobustServer("median", f=1, trusted_nodes=["Graz"]), SpecError, "remove trusted_nodes"),
        (lambda: byzflow.RobustServer("median", f=1, server_loss=len), SpecError, "server_loss"),
        (lambda: byzflow.RobustServer(f=1, trusted_nodes="Graz"), ArgumentError, "list of senders"),
        (lambda: byzflow.RobustServer(f=1, sizes=[1, 2]), ArgumentError, "map senders"),
        (lambda: byzflow.RobustServer(f=1, audit_file="audit.csv"), SpecError, ".jsonl"),
        (lambda: byzflow.RobustServer(f=1).aggregate([torch.ones(1)] * 3, start=0), ArgumentError, "mapping"),
        (
            lambda: byzflow.RobustServer(f=1).aggregate({(1, 2): torch.ones(1)}, start=0),
            ArgumentError,
            "an int or a str",
        ),
    ],
)
def test_a_mistake_is_refused(call, error, words):
    with pytest.raises(error, match=words):
        call()


def test_a_loop_that_passes_the_state_of_auto_is_told_once_of_the_server(caplog):
    result._warn_of_loop.cache_clear()
    aggregator = byzflow.parse("auto", f=2)
    outcome = aggregator.explain(list(draw_updates(0).values()))
    assert not caplog.text
    for round in range(1, 4):
        outcome = aggregator.explain(list(draw_updates(round).values()), **outcome.state)
    assert caplog.text.count("use byzflow.RobustServer") == 1


def test_updates_that_are_all_zero_give_one_warning(caplog):
    run_rounds(byzflow.RobustServer(f=1), range(4), scales=dict.fromkeys(SITES, 0))
    assert caplog.text.count("no participant changed the model") == 1


# Trust


@pytest.mark.parametrize("server_loss", [None, lambda step: -step["weight"].mean()], ids=["plain", "validated"])
def test_a_trusted_sender_counts_whole_and_leaves_the_f_places_to_attackers(server_loss):
    server = byzflow.RobustServer(f=1, trusted_nodes=["Zug"], server_loss=server_loss)
    outcome = run_rounds(server, range(10), scales={"Zug": -3, "Lyon": -1})[-1]
    assert list(outcome.excluded) == list(outcome.suspects) == ["Lyon"]
    assert outcome.weights["Zug"] == pytest.approx(1 / 6, rel=0.02)
    assert outcome.value["weight"].mean() == pytest.approx((5 - 3) / 6, abs=0.1)


def test_a_trusted_sender_widens_no_bound():
    updates = draw_updates(0, scales={"Zug": 15, "Lyon": 15})
    value = byzflow.RobustServer(f=1, trusted_nodes=["Zug"]).aggregate(updates, start=0).value
    others = value["weight"] - updates["Zug"]["weight"] / len(SITES)
    assert others.mean() < 1.5


def test_trust_ends_an_exclusion_after_a_resume():
    server = byzflow.RobustServer(f=1)
    assert run_rounds(server, range(6), scales={"Zug": -1})[-1].suspects
    resumed = byzflow.RobustServer(f=1, trusted_nodes=["Zug"])
    resumed.load_state_dict(server.state_dict())
    outcome = run_rounds(resumed, [6], scales={"Zug": -1})[0]
    assert not outcome.excluded
    assert not outcome.suspects
    assert outcome.weights["Zug"] == pytest.approx(1 / 7)


@pytest.mark.parametrize("trusted", [[], ["Graz", "Leeds"]])
def test_an_array_that_only_f_senders_train_is_named_once_unless_they_are_trusted(trusted, caplog):
    server = byzflow.RobustServer(f=2, trusted_nodes=trusted)
    for round in range(12):
        updates = draw_updates(round)
        outcome = server.aggregate({s: u | {"head": u["bias"] * (s in SITES[:2])} for s, u in updates.items()}, start=0)
    assert bool(outcome.value["head"].any()) == bool(trusted)
    assert caplog.text.count("not learn head") == (not trusted)
    assert ("Leeds" in caplog.text and "trusted_nodes" in caplog.text) == (not trusted)


# Readmission and validation data


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("aggregator", "is_excluded"), [("auto", True), ("screened_mean", False)])
def test_a_sender_that_turns_from_opposed_to_unrelated_stays_excluded(aggregator, is_excluded):
    server = byzflow.RobustServer(aggregator, f=1)
    run_rounds(server, range(4), scales={"Lyon": -1})
    for round in range(4, 30):
        updates = draw_updates(round)
        updates["Lyon"] = {name: array - 0.95 for name, array in updates["Lyon"].items()}
        outcome = server.aggregate(updates, start=0)
    assert ("Lyon" in outcome.excluded) == is_excluded
    assert not run_rounds(server, range(30, 40))[-1].excluded


def compute_loss(step):
    """Return a loss that only the bias changes. It is so large that no single round's gain is clear."""
    return 1000 - step["bias"].double().mean()


def reverse_bias(updates, sender):
    return updates | {sender: updates[sender] | {"bias": -updates[sender]["bias"]}}


def test_validation_remembers_steady_small_harm():
    server = byzflow.RobustServer(f=2, server_loss=compute_loss)
    for round in range(10):
        outcome = server.aggregate(reverse_bias(draw_updates(round), "Lyon"), start=0)
    assert list(outcome.excluded) == ["Lyon"]
    assert "raised the validation loss" in str(byzflow.make_verdict(server))
    assert not run_rounds(server, range(10, 25))[-1].excluded


@pytest.mark.medium
def test_the_senders_of_a_large_round_take_turns():
    calls = []
    server = byzflow.RobustServer(f=20, server_loss=lambda step: calls.append(1) or compute_loss(step))
    for round in range(10):
        calls.clear()
        outcome = server.aggregate(reverse_bias(draw_updates(round, range(100)), 97), start=0)
        assert 18 < len(calls) <= 30
    assert list(outcome.excluded) == [97]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("loss", [0.0, 1.0, -1e300, 1e-300])
def test_a_constant_loss_excludes_nobody(loss):
    outcome = run_rounds(byzflow.RobustServer(f=2, server_loss=lambda step: loss), range(6))[-1]
    assert not outcome.excluded
    assert np.isfinite(outcome.value["bias"].numpy()).all()


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize(
    "options",
    [{}, {"trusted_nodes": [0]}, {"server_loss": lambda step: step.square().sum(), "max_validated": 3}],
    ids=["default", "trust", "validation"],
)
def test_fewer_than_three_senders_are_refused_until_a_third_joins(count, resumes, options):
    server = byzflow.RobustServer(**options)

    def aggregate(*values):
        nonlocal server
        value = server.aggregate(
            {sender: torch.full((4,), value) for sender, value in enumerate(values)}, start=0
        ).value
        if resumes:
            state, server = server.state_dict(), byzflow.RobustServer(**options)
            server.load_state_dict(state)
        return value[0].item()

    before = server.state_dict()["tree"]
    with pytest.raises(RowsError, match=f"got {count}: .*f=1.*f=0"):
        aggregate(*[1.0, 99.0][:count])
    assert server.state_dict()["tree"] == before
    assert abs(aggregate(1.0, 999.0, 1.0)) < 5
    assert abs(aggregate(1.0, 999.0)) < 5  # a dropout does not lower f


def test_two_answers_of_three_members_or_with_a_given_f_stay_protected():
    updates = {0: torch.ones(4), 1: torch.full((4,), 999.0)}
    assert byzflow.RobustServer().aggregate(updates | {2: None}, start=0).value.max() < 5
    assert byzflow.RobustServer(f=1).aggregate(updates, start=0).value.max() < 5


def test_two_senders_with_f_0_keep_their_sizes_and_a_named_rule():
    updates = {0: torch.zeros(1), 1: torch.full((1,), 4.0)}
    assert byzflow.RobustServer(f=0, sizes={0: 1, 1: 3}).aggregate(updates, start=0).value == 3
    assert byzflow.RobustServer("trimmed_mean", f=0).aggregate(updates).value == 2
    with pytest.raises(RowsError, match="needs 3 senders"):
        byzflow.RobustServer("krum").aggregate(updates)


def test_the_stored_mean_of_two_senders_goes_on_with_validation_once_a_third_joins():
    two = {0: torch.ones(4), 1: torch.ones(4)}
    unprotected, server = byzflow.RobustServer(f=0), byzflow.RobustServer(server_loss=lambda step: -step.sum())
    unprotected.aggregate(two, start=0)
    server.load_state_dict(unprotected.state_dict())
    with pytest.raises(RowsError, match="f=0 without server_loss"):
        server.aggregate(two, start=0)
    assert server.aggregate(two | {2: torch.full((4,), 999.0)}, start=0).value.max() < 10
