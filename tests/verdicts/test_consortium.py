"""The verdict on a site that validation keeps dropping, on sites with new node ids, and on a peer that ends early."""

import json

import pytest
import torch
from click.testing import CliRunner

import byzflow
from byzflow.cli import group
from byzflow.errors import SpecError
from byzflow.verdicts.identities import select_site
from byzflow.verdicts.rounds import FLOWER, Round
from byzflow.verdicts.verdict import judge_rounds
from tests.federation.loop_peers import run_sites, shift_model
from tests.verdicts.consortium import AGREED_LABELS, MISNUMBERED_LABELS, train_consortium


@pytest.mark.medium
@pytest.mark.parametrize(("labels", "suspects"), [(MISNUMBERED_LABELS, ["node 4"]), (AGREED_LABELS, [])])
def test_a_site_that_keeps_raising_the_loss_and_disagrees_is_suspect(labels, suspects):
    assert byzflow.make_verdict(train_consortium(labels, 15, seed=7)).suspects == suspects


@pytest.mark.parametrize(("dropped_rounds", "kind"), [(8, "low share"), (1, "served badly")])
def test_the_measurement_of_the_server_comes_before_a_reported_score(dropped_rounds, kind):
    reason = "it raised the validation loss by 2% on average"
    scores = {name: {"examples": 500, "accuracy": 0.2 if name == "a" else 0.9} for name in "abcde"}
    common = {"evaluations": scores, "evaluation_medians": scores["b"], "basis": {"first_loss": 2, "loss": 1}}
    dropped = {"weights": dict.fromkeys("bcde", 0.25) | {"a": 0}, "exclusions": {"a": reason}, "unusual": {"a": reason}}
    facts = [{"weights": dict.fromkeys("abcde", 0.2)}] * (8 - dropped_rounds) + [dropped] * dropped_rounds
    verdict = judge_rounds([Round(number, list("abcde"), **common, **own) for number, own in enumerate(facts, 1)])
    (line,) = [line for line in verdict.lines() if line.startswith(f"{kind}: a")]
    assert line.index(reason) < line.index("accuracy 0.2")


@pytest.mark.medium
def test_all_commands_count_each_site_once_after_a_resume_with_new_ids(tmp_path):
    file = tmp_path / "audit.jsonl"
    files = {"checkpoint": tmp_path / "run", "audit_file": file}
    train_consortium(MISNUMBERED_LABELS, 3, seed=5, **files)
    strategy = train_consortium(MISNUMBERED_LABELS, 6, seed=5, ids=range(11, 17), **files)

    def invoke(command, *options):
        return CliRunner().invoke(group, [command, str(file), *options])

    verdict = byzflow.make_verdict(strategy)
    assert verdict == byzflow.make_verdict(file)
    assert (verdict.participants, [entry.participant for entry in verdict.entries]) == (6, ["node 14"])
    nodes = json.loads(invoke("audit", "--json").stdout)["nodes"]
    assert {node["node"]: node["counted"] for node in nodes} == dict.fromkeys(map(str, range(11, 17)), 6)
    assert "node 4" not in invoke("report").stdout
    assert "took part in 6 rounds" in invoke("report", "--site", "client-id=3").stdout
    one_node = invoke("report", "--site", "node 14")
    assert "took part in 3 rounds" in one_node.stdout
    assert "client-id=3" in one_node.stderr


def make_rounds(first_ids, second_ids, joined):
    """The ids have the client-id of each node. Node 1 is suspect in the first round."""
    rounds = []
    for number, ids in enumerate([first_ids, second_ids], 1):
        claims = {f"node {node}": f"client-id={reported}" for node, reported in ids.items()}
        facts = {"suspects": {"node 1": "far"}} if number == 1 else {"suspects": {}, "joined": joined}
        rounds.append(Round(number, list(claims), claims=claims, server=FLOWER, kept_folder="run", **facts))
    return rounds


def test_a_reported_id_does_not_change_whom_to_exclude():
    verdict = judge_rounds(make_rounds({1: 7, 2: 8}, {3: 7, 2: 8}, ["node 3"]))
    assert verdict.participants == 2
    assert "exclude_nodes=[1]" in verdict.training["recovery"]


@pytest.mark.parametrize(
    ("first_ids", "second_ids", "joined"),
    [({1: 7, 2: 8}, {1: 7, 3: 7}, ["node 3"]), ({1: 7, 2: 7}, {3: 7}, ["node 3"]), ({1: 7, 2: 8}, {3: 7}, [])],
    ids=["overlapping", "two earlier nodes", "sampled in turns"],
)
def test_nodes_that_share_an_id_at_the_same_time_stay_apart(first_ids, second_ids, joined):
    rounds = make_rounds(first_ids, second_ids, joined)
    assert judge_rounds(rounds).participants == 3
    with pytest.raises(SpecError, match="client-id=7"):
        select_site(rounds, "client-id=7")


@pytest.mark.medium
@pytest.mark.parametrize("mixes", [[5, 5, 5], [5, 5, 2], [5, 2]], ids=["equal", "tolerated", "ends the run"])
def test_the_other_peers_name_one_that_finishes_early(mixes, tmp_path):
    def run_site(peers, index):
        model = torch.nn.Linear(2, 1)
        with byzflow.GossipPeer(model, peers, index, f=len(mixes) - 2, audit_file=tmp_path / f"{index}.jsonl") as peer:
            for _ in range(mixes[index]):
                shift_model(model, 1 + index / 10)
                peer.mix()
        return str(byzflow.make_verdict(peer))

    verdict, *_ = run_sites(run_site, len(mixes))
    assert ("had finished" in verdict) == (mixes[-1] == 2)
    if mixes == [5, 5, 2]:
        assert "missing: node 2: it had finished its training, so the later mixes lack its data (3 rounds)" in verdict
        assert str(byzflow.make_verdict(tmp_path / "0.jsonl")) == verdict
    if mixes == [5, 2]:
        assert "had finished: node 1" in verdict
