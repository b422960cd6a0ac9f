"""A site with new data beside converged ones is reported early, with the settings to paste, and is no suspect."""

import ast
import re
import shlex
import tomllib
from dataclasses import replace

import numpy as np
import pytest

import byzflow
from byzflow.verdicts.clipped_sites import list_new_clipped
from byzflow.verdicts.rounds import FLOWER, NODE, Round
from byzflow.verdicts.verdict import judge_rounds

SITES = ["Graz", "Kiel", "Lyon", "Oslo", "Riga", "Turku", "Zug"]
SIZE = 5000  # more than the monitor's sample
DIRECTION = np.random.default_rng(1).normal(size=SIZE) / SIZE**0.5


def run_rounds(server, change_last, rounds=10, first=0):
    """The others send noise of the norm 1. Return the norms of the last site."""
    norms = []
    for number in range(first, rounds):
        updates = np.random.default_rng(number + 2).normal(size=(len(SITES), SIZE)) / SIZE**0.5
        updates[-1] = change_last(updates[-1], number)
        server.aggregate(dict(zip(SITES, updates, strict=True)), start=0)
        norms.append(np.linalg.norm(updates[-1]))
    return norms


def send_new_data(noise, number):
    return noise + (9 if number == 1 else 8) * DIRECTION


def read_trust(text):
    return [ast.literal_eval(line) for line in re.findall(r"trusted_nodes=(\{.*?\})", text)]


def test_the_log_gives_both_settings_once_in_round_3(caplog):
    norms = run_rounds(byzflow.RobustServer(), send_new_data)
    (line,) = [message for message in caplog.messages if "trusted_nodes" in message]
    assert line.startswith("round 3:")
    assert read_trust(line) == [{"Zug": pytest.approx(max(norms[:3]), rel=0.005)}]
    assert float(re.search(r"([\d.]+) times the others'", line)[1]) == pytest.approx(max(norms[:3]), rel=0.03)
    assert re.search(r"Zug \(1?\d% is used\)", line)
    assert all(words in line for words in ("new data or a fault", "backdoor", "updates.pop('Zug')"))


def test_the_verdict_repeats_them_and_accuses_nobody(tmp_path):
    server = byzflow.RobustServer(audit_file=tmp_path / "audit.jsonl")
    run_rounds(server, send_new_data)
    verdict = byzflow.make_verdict(server)
    assert not verdict.suspects
    assert ("Zug", "unusual") in [(finding.participant, finding.kind) for finding in verdict.findings]
    (entry,) = verdict.entries
    assert all(words in entry.format_line() for words in ("% of its usual share", "clipped"))
    assert all(words in verdict.training["clipped sites"] for words in ("trusted_nodes={'Zug': ", "pop("))
    assert byzflow.make_verdict(tmp_path / "audit.jsonl").lines() == verdict.lines()


@pytest.mark.parametrize(
    ("change", "is_advised"),
    [
        (lambda noise, number: 8 * noise, True),
        (lambda noise, number: noise + 100 * DIRECTION, True),
        (lambda noise, number: noise + (15 if number > 3 else 6) * DIRECTION, True),
        (lambda noise, number: noise + (8 if number > 3 else 1.5) * DIRECTION, False),
        (lambda noise, number: noise + (8 if number else 0) * DIRECTION, False),
    ],
    ids=["noise", "extreme", "growing", "midway", "from round 2"],
)
def test_other_long_updates_stay_suspect(change, is_advised, caplog):
    server = byzflow.RobustServer()
    run_rounds(server, change)
    verdict = byzflow.make_verdict(server)
    assert verdict.suspects == ["Zug"]
    assert not read_trust(str(verdict))
    assert bool(read_trust(caplog.text)) == is_advised


@pytest.mark.parametrize(("sign", "suspects"), [(0, []), (-1, ["Zug"])], ids=["new data", "reversed"])
def test_a_steady_site_is_suspect_if_it_reverses_the_others(sign, suspects):
    common, own = np.random.default_rng(0).normal(size=(2, SIZE)) / SIZE**0.5
    server = byzflow.RobustServer()
    for number in range(10):
        updates = np.random.default_rng(number + 2).normal(size=(len(SITES), SIZE)) / SIZE**0.5 + 0.15 * common
        updates[-1] = 5 * (own + 0.6 * sign * common)
        server.aggregate(dict(zip(SITES, updates, strict=True)), start=0)
    assert byzflow.make_verdict(server).suspects == suspects


@pytest.mark.parametrize(
    ("length", "options"),
    [(1, {}), (1.9, {}), (8, {"trusted_nodes": {"Zug": 1}}), (8, {"aggregator": "median", "f": 1})],
    ids=["like", "under twice the norm", "trusted", "named rule"],
)
def test_other_runs_get_no_such_line(length, options, caplog):
    run_rounds(byzflow.RobustServer(**options), lambda noise, number: length * DIRECTION, rounds=4)
    assert not read_trust(caplog.text)


@pytest.mark.parametrize("trusted", [["Zug"], {"Zug": 9}])
def test_trust_withdraws_the_earlier_accusations(trusted):
    first, resumed = byzflow.RobustServer(), byzflow.RobustServer(trusted_nodes=trusted)
    run_rounds(first, lambda noise, number: 8 * noise, rounds=4)
    assert byzflow.make_verdict(first).suspects == ["Zug"]
    resumed.load_state_dict(first.state_dict())
    run_rounds(resumed, send_new_data, rounds=6, first=4)
    assert not byzflow.make_verdict(resumed).suspects


NAMES = ["node 1", "node 2", "Leeds"]
CLIPPED = Round(
    3, NAMES, {"node 1": 1, "node 2": 1, "Leeds": 0.1}, node_ids={"Leeds": "3"}, norms={"Leeds": [0.8, 14, 1]}
)


@pytest.mark.parametrize(
    ("fields", "settings"),
    [
        (
            {"server": FLOWER, "set_aside": ["node 7"], "basis": {"host": "Robust"}},
            ["trusted_nodes={3: 0.8}:", "exclude_nodes=[7, 3]"],
        ),
        ({"server": NODE}, ["federation.trusted_nodes={3=0.8}", "federation.exclude_nodes=[3]"]),
        ({}, ["trusted_nodes={3: 0.8}", "federation.trusted_nodes={'Leeds'=0.8}"]),
        ({"basis": {"host": "GossipPeer"}}, ["trusted_nodes={3: 0.8} at all peers"]),
    ],
)
def test_each_entry_point_gets_its_own_settings(fields, settings):
    (line,) = list_new_clipped([replace(CLIPPED, **fields)], set())
    assert all(setting in line for setting in settings)


@pytest.mark.parametrize(
    ("ratio", "size", "is_declared", "is_explained"),
    [(14, 4, False, True), (14.1, 4, False, False), (4, 1.9, False, False), (14, 4, True, False)],
)
def test_sizes_replace_trust_if_they_explain_the_norm(ratio, size, is_declared, is_explained):
    examples = dict(zip(NAMES, [10, 10, 10 * size], strict=True))
    fields = {"examples": examples, "sizes": examples if is_declared else {}, "norms": {"Leeds": [0.8, ratio, size]}}
    (line,) = list_new_clipped([replace(CLIPPED, server=FLOWER, **fields)], set())
    assert ("sizes={1: 10, 2: 10, 3: 40}" in line) == is_explained
    assert ("trusted_nodes" in line) != is_explained


@pytest.mark.parametrize(
    ("name", "key"), [("St Mary's", "St Mary's"), ("a+b", "a+b"), ("7", "site 7"), ("node 3", "3"), ("a+b+c+...", "3")]
)
def test_the_line_for_a_config_file_has_the_name_of_the_site(name, key):
    weights = {"node 1": 1, "node 2": 1, name: 0.1}
    (line,) = list_new_clipped([Round(3, [*weights], weights, node_ids={name: "3"}, norms={name: [0.8, 14, 1]})], set())
    (setting,) = shlex.split(re.search(r"--set (.*)\): ", line)[1])
    assert tomllib.loads(setting) == {"federation": {"trusted_nodes": {key: 0.8}}}


@pytest.mark.parametrize("sizes", [None, dict.fromkeys(SITES, 50)])
def test_a_server_that_knows_no_sizes_asks_for_them(sizes, caplog):
    run_rounds(byzflow.RobustServer(sizes=sizes), send_new_data, rounds=3)
    (line,) = [message for message in caplog.messages if "trusted_nodes" in message]
    assert ("declare the sizes" in line) == (sizes is None)


@pytest.mark.parametrize("count", [1, 2, 3, 6])
def test_one_line_of_a_verdict_has_the_settings_for_all_clipped_sites(count):
    ids = [10**19 + number for number in range(20)]
    weights = {f"node {node}": 0.2 if node in ids[:count] else 1 for node in ids}
    fact = "its updates are 5.5 times the usual size, as with new data, or labels that were wrong from its first round"
    unusual = dict.fromkeys([*weights][:count], fact)
    norms = dict.fromkeys(unusual, (0.0123, 5.47, 1))
    fields = {"unusual": unusual, "norms": norms, "server": FLOWER, "examples": dict.fromkeys(weights, 10)}
    rounds = [Round(number, [*weights], weights, basis={"host": "Robust"}, **fields) for number in range(1, 6)]
    (line,) = [line for line in judge_rounds(rounds).lines() if "trusted_nodes" in line]
    assert read_trust(line) == [dict.fromkeys(ids[:count], 0.0123)]
    assert line.endswith(f"exclude_nodes={ids[:count]}.")


@pytest.mark.parametrize("earlier", ["node 1", "node 4"])
def test_the_sizes_of_sampled_rounds_may_lack_sites(earlier):
    examples = dict(zip(NAMES, [10, 10, 40], strict=True))
    last = replace(CLIPPED, server=FLOWER, examples=examples, norms={"Leeds": [0.8, 4, 4]})
    (line,) = list_new_clipped([Round(2, [earlier], server=FLOWER, examples={earlier: 10}), last], set())
    assert ("has not replied yet" in line) == (earlier not in NAMES)
