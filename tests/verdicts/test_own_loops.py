"""Loops that freeze layers, reuse modules, edit the result, or have very unequal sites."""

from dataclasses import dataclass

import numpy as np
import pytest
import torch

import byzflow
from byzflow.aggregation.monitor.suspects import judge_updates, list_suspects
from byzflow.operators import Source, make_exclusion
from byzflow.testing import check_operator
from byzflow.verdicts.rounds import Round, apply_latest_names
from byzflow.verdicts.verdict import judge_rounds


def test_the_trained_layers_may_change():
    random = np.random.default_rng(0)
    server = byzflow.RobustServer("auto", f=1)
    for rate in [0, 0, 0, 1, 1, 1, 0, 1]:
        updates = {k: {"body": rate * random.normal(1, 1, 5000), "head": random.normal(1, 1, 50)} for k in range(5)}
        assert server.aggregate(updates, start=0).value["body"].any() == bool(rate)


@pytest.mark.parametrize(
    ("change", "suspects"),
    [(torch.zeros_like, ["node 0"]), (lambda x: 1e30 * x, ["node 0"]), (lambda x: x.bfloat16().float(), [])],
)
def test_ruining_a_frozen_layer_is_evidence_but_rounding_it_is_not(change, suspects):
    torch.manual_seed(0)
    model = {"body": torch.randn(5000), "head": torch.zeros(50)}
    server = byzflow.RobustServer("median", f=1)
    for _ in range(4):
        models = {k: model | {"head": model["head"] + (2 + torch.randn(50)) / 1e4} for k in range(5)}
        models[0]["body"] = change(model["body"])
        model = server.aggregate(models, start=model).value
    assert byzflow.make_verdict(server).suspects == suspects


def test_an_app_may_add_a_text_to_the_result():
    server = byzflow.RobustServer("auto", f=1)
    server.aggregate({k: {"w": torch.ones(2)} for k in range(3)}, start=0).value["note"] = "text"
    server.state_dict()
    assert list(server.aggregate(dict.fromkeys(range(3)), start=0).value) == ["w"]


def test_a_loss_does_not_overwrite_a_sender_that_passes_its_parameters():
    def aggregate(evaluator):
        torch.manual_seed(0)
        nets = [torch.nn.Linear(600, 500, bias=False) for _ in range(4)]

        def load_and_measure(weights):
            nets[evaluator].load_state_dict(weights)
            return (nets[evaluator].weight - 1).square().mean().item()

        models = {site: dict(nets[site].named_parameters()) for site in range(3)}
        server = byzflow.RobustServer(server_loss=load_and_measure)
        return server.aggregate(models, start={"weight": torch.full((500, 600), -0.1)}).value["weight"]

    assert torch.equal(aggregate(0), aggregate(3))


@pytest.mark.parametrize(("rows", "is_reported"), [([0] * 5, True), ([0, 0, 0, 1, 2], True), (range(5), False)])
def test_identical_updates_get_one_warning(rows, is_reported, caplog):
    server = byzflow.RobustServer()
    for updates in np.random.default_rng(0).normal(1, 1, (3, 5, 40)):
        server.aggregate(dict(enumerate(updates[rows])), start=0)
    assert caplog.text.count("identical") == is_reported
    assert ("identical" in str(byzflow.make_verdict(server))) == is_reported


@dataclass(frozen=True)
class Nearest(byzflow.Mixing):
    """Return the update that is nearest to the caller's vector."""

    name = "nearest_to_anchor"
    vectors = ("anchor",)

    def weights(self, gram):
        products = gram.products[: gram.n]
        return gram.mean_of(byzflow.gram.smallest(products.diagonal() - 2 * products[:, gram.point("anchor")], 1))


def test_a_plugin_may_require_a_vector_that_no_server_has():
    check_operator(Nearest())


@pytest.mark.parametrize(
    ("source", "size", "factor", "is_suspect"),
    [
        (Source.EXTREME_NORM, 40, 40, False),
        (Source.EXTREME_NORM, 40, -40, True),
        (Source.EXTREME_NORM, 5, 40, True),
        (Source.CONCENTRATION, 40, 10, False),
        (Source.CONCENTRATION, 0.1, 1, True),
        (Source.AGREEMENT, 0.1, 1, False),
        (Source.AGREEMENT, 0.1, -1, True),
        (Source.AGREEMENT, 1, 1, True),
    ],
)
def test_size_explains_an_exclusion_unless_the_sender_pulls_against_the_others(source, size, factor, is_suspect):
    exclusions = {0: make_exclusion(source, True, agreement=-0.3 if source is Source.AGREEMENT else None)}
    state = {}
    for rows in np.random.default_rng(0).normal(1, 1, (6, 7, 300)):
        rows[0] *= factor
        state |= judge_updates(rows, range(7), state, [size] + [1] * 6, exclusions=exclusions)
    assert (0 in list_suspects(state)) == is_suspect


def test_large_sites_are_no_sign_of_a_shared_cause():
    sizes = dict(zip("abcde", [60, 30, 4, 3, 3], strict=True))
    verdict = judge_rounds([Round(3, "abcde", suspects={}, unusual=dict.fromkeys("abc", "odd"), sizes=sizes)])
    assert "all share" not in str(verdict)
    assert verdict.entries[0].participant == "c"


@pytest.mark.parametrize(
    ("before", "after", "suspect"),
    [(None, "abc", "a"), ("abc", None, "a"), ("abc", "xyz", "x"), ("abc", "bac", "b")],
)
def test_a_name_only_labels_an_id(before, after, suspect):
    def make_round(number, names):
        ids = dict(zip(names or (), "123", strict=False))
        labels = list(ids) or ["node 1", "node 2", "node 3"]
        return Round(number, labels, suspects={labels[0]: "far"}, node_ids=ids)

    verdict = judge_rounds([make_round(1, before), make_round(2, after)])
    assert (verdict.suspects, verdict.participants) == ([suspect], 3)


@pytest.mark.parametrize(("last_ids", "participants"), [("423", 3), ("4231", 4)], ids=["replaced", "overlapping"])
def test_a_site_with_a_new_id_counts_once_unless_its_ids_overlap(last_ids, participants):
    def make_round(number, ids, **options):
        labels = ["Leeds", *(f"node {node}" for node in ids[1:])]
        return Round(number, labels, suspects={"Leeds": "far"}, node_ids={"Leeds": ids[0]}, **options)

    rounds = [make_round(1, "123"), make_round(2, "523"), make_round(3, last_ids, set_aside=["node 5"])]
    assert judge_rounds(rounds).participants == participants
    *_, last = apply_latest_names(rounds)
    assert (last.get_node_id("Leeds"), last.set_aside) == ("4", ["node 5"])


def test_earlier_ids_that_overlap_each_other_are_not_merged():
    rounds = [
        Round(number, ["Leeds", *(f"node {node}" for node in ids[1:])], suspects={}, node_ids={"Leeds": ids[0]})
        for number, ids in enumerate(["123", "5123", "423"], 1)
    ]
    assert judge_rounds(rounds).participants == 5


def list_suspects_of_refits(change=lambda fits, model: fits, noise=0.0):
    """Five senders return their own fits in each round, whatever model they get."""
    random = np.random.default_rng(32)  # one fit opposes the others by chance
    fits = 10 * random.normal(size=4) + random.normal(size=(5, 4)) / 4
    server, model = byzflow.RobustServer(), {"w": np.ones(4)}
    for _ in range(10):
        replies = change(fits + noise * random.normal(size=(5, 4)), model["w"])
        model = server.aggregate({site: {"w": fit} for site, fit in enumerate(replies)}, start=model).value
    return byzflow.make_verdict(server).suspects


@pytest.mark.parametrize("noise", [0, 1e-3])
def test_a_repeated_direction_is_no_new_evidence(noise):
    assert not list_suspects_of_refits(noise=noise)


@pytest.mark.parametrize(
    "fault",
    [lambda fits, model: fits[1], lambda fits, model: model, lambda *_: np.ones(4)],
    ids=["copy", "echo", "old"],
)
def test_copies_and_frozen_senders_are_suspect_among_refits(fault):
    assert "node 0" in list_suspects_of_refits(lambda fits, model: [fault(fits, model), *fits[1:]])


def test_a_repeated_fit_that_opposes_the_median_model_is_suspect():
    random = np.random.default_rng(0)
    fits = random.normal(size=20) + random.normal(size=(7, 20))
    fits[0] *= -1  # as with flipped labels
    server, model = byzflow.RobustServer("mean"), {"w": np.zeros(20)}
    for _ in range(10):
        model = server.aggregate({site: {"w": fit} for site, fit in enumerate(fits)}, start=model).value
    assert byzflow.make_verdict(server).suspects == ["node 0"]


def test_an_entry_counts_all_rounds_and_gives_one_piece_of_evidence():
    weights = {"a": 0, "b": 1, "c": 1}
    reasons = enumerate(["far"] * 4 + ["long"], 1)
    rounds = [Round(k, "abc", weights, suspects={"a": why}, sources={"a": why}) for k, why in reasons]
    rounds += [Round(6, "abc", rejected={"a": "NaN"}), Round(7, "bc")]
    verdict = judge_rounds(rounds)
    assert verdict.lines()[1] == "suspect: a: not used in 6 of 7 rounds (asked in 6). Evidence: far."
    assert verdict.entries[0].reason == "far; long"


@pytest.mark.parametrize(("largest", "is_suspect"), [(30, False), (4, True)])
def test_a_tiny_site_may_disagree_once_its_updates_have_shrunk(largest, is_suspect):
    state = {}
    for number, rows in enumerate(np.random.default_rng(0).normal(1, 0.3, (12, 7, 300))):
        exclusions = {}
        if number > 3:
            rows *= 0.1
            rows[0] *= -1
            exclusions[0] = make_exclusion(Source.AGREEMENT, True, agreement=-0.3)
        state |= judge_updates(rows, range(7), state, [1] * 6 + [largest], exclusions=exclusions)
    assert (0 in list_suspects(state)) == is_suspect
