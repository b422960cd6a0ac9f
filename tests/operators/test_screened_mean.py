"""The clipping by array, the exclusion, and the validation of the aggregators behind "auto" at a server."""

import numpy as np
import pytest
import torch

import byzflow
from byzflow.aggregation.memory.exclusion import list_exclusions
from byzflow.aggregation.state import index_state_by_node, state_to_extras
from byzflow.engine.passes.with_c import kernels
from byzflow.errors import ExtraError, RowsError
from byzflow.rows import Shifted
from tests.tiers import weekly_case

SIZES = {"body": 3001, "empty": 0, "head": 37}


def draw_updates(n, seed, dtype=torch.float64):
    """Return updates that share a direction. The head has 100 times the scale of the body."""
    generator = torch.Generator().manual_seed(seed)

    def draw_array(name):
        values = torch.arange(SIZES[name]).cos() + torch.randn(SIZES[name], generator=generator)
        return (values * (100 if name == "head" else 1)).to(dtype)

    return [{name: draw_array(name) for name in SIZES} for _ in range(n)]


def scale_update(update, factor):
    return {name: factor * array for name, array in update.items()}


def average_updates(updates):
    return {name: torch.stack([update[name] for update in updates]).mean(0) for name in updates[0]}


class StatefulServer:
    def __init__(self, spec="screened_mean", f=1):
        self.rule = byzflow.parse(spec, f=f)
        self.state = {}

    def run_round(self, updates, senders=None, **extras):
        senders = senders or list(range(len(updates)))
        result = self.rule.explain(updates, **state_to_extras(self.state, senders), **extras)
        self.state = index_state_by_node(result.state, senders, self.state)
        exclusions = list_exclusions(self.rule, self.state, senders) or {}
        self.excluded = {sender: exclusion.reason for sender, exclusion in exclusions.items()}
        return result


def test_healthy_updates_get_their_mean():
    server = StatefulServer(f=2)
    for seed in range(20):
        updates = draw_updates(7, seed)
        result = server.run_round([{"body": update["body"]} for update in updates])
        torch.testing.assert_close(result.value["body"], average_updates(updates)["body"])
        distances = torch.stack([(update["body"] - result.value["body"]).norm() for update in updates])
        torch.testing.assert_close(result.distances, distances)


@pytest.mark.parametrize("spec", ["screened_mean", "arc | screened_mean"])
@pytest.mark.parametrize(("n", "f"), [(3, 1), (10, 3), weekly_case(150, 30)])
def test_reversed_updates_are_excluded_while_they_last(spec, n, f):
    server = StatefulServer(spec, f)
    history = []
    for seed in range(14):
        updates = draw_updates(n, seed)
        if seed < 5:
            updates[:f] = [scale_update(updates[0], -1)] * f
        result = server.run_round(updates)
        assert not result.weights[list(server.excluded)].any()
        history.append(list(server.excluded))
    assert history[0] == history[-1] == []
    assert history[3] == history[4] == list(range(f))


@pytest.mark.parametrize(("signal", "keeps_weight"), [(0, True), (0.8, True), (10, False)])
def test_an_unrelated_update_keeps_its_weight_unless_the_others_are_nearly_equal(signal, keeps_weight):
    server = StatefulServer()
    for seed in range(20):
        updates = [update["body"] + signal * torch.arange(3001).cos() for update in draw_updates(5, seed)]
        updates[0] += (1 + signal) * (torch.arange(3001).sin() - torch.arange(3001).cos())
        updates = [update[:1000] for update in updates]  # all are compared, so the cosine is 0 without sampling error
        assert (server.run_round(updates).weights[0] > 0.15) == keeps_weight
        assert not server.excluded


def test_evidence_follows_a_sampled_client_and_survives_its_nan():
    server = StatefulServer()
    for seed in range(5):
        updates = draw_updates(5, seed)
        senders = [f"new {seed} {row}" for row in range(5)]
        senders[seed] = "faulty"
        updates[seed] = scale_update(updates[seed], torch.nan if seed == 3 else -1)
        server.run_round(updates, senders)
    assert list(server.excluded) == ["faulty"]


@pytest.mark.parametrize(("extra", "excluded"), [("declared_sizes", []), ("sample_weights", [0])])
def test_only_a_declared_size_explains_that_the_others_oppose_a_site(extra, excluded):
    server = StatefulServer()
    for seed in range(8):
        updates = [update["body"] for update in draw_updates(5, seed)]
        updates[0] -= 1.2 * torch.arange(3001).cos()
        server.run_round(updates, **{extra: [3.9, 1, 1, 1, 1]})
    assert list(server.excluded) == excluded


def test_a_concentrated_update_is_excluded():
    server = StatefulServer()
    for seed in range(2):
        updates = [update["body"] for update in draw_updates(5, seed)]
        updates[2] = torch.eye(1, 3001, dtype=torch.float64)[0] * updates[2].norm()
        server.run_round(updates)
    assert "concentrated" in server.excluded[2]


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize("spec", ["screened_mean", "vetted_mean"])
@pytest.mark.parametrize("size", [1.0, 30.0, 1e30, 1e300])
@pytest.mark.parametrize("width", [1, 2900])
def test_the_bound_holds_in_each_array_while_honest_clients_are_excluded(spec, size, width):
    """The attackers use coordinates that are otherwise zero. The validation loss favours them."""
    extras = {"server_loss": lambda update: -update["body"][:width].sum()} if spec == "vetted_mean" else {}
    server = StatefulServer(spec, f=2)
    for seed in range(4):
        updates = draw_updates(7, seed)
        updates[:2] = [scale_update(update, -1) for update in updates[:2]]
        for update in updates:
            update["body"][:2900] = 0
        if seed == 3:
            assert list(server.excluded) == [0, 1]
            updates[5]["body"][:width] = updates[6]["body"][:width] = size
        result = server.run_round(updates, **extras)
    assert set(server.excluded) <= {0, 1}
    for order in 1, 2, torch.inf:
        largest = max(update["body"].norm(order) for update in updates[:5])
        assert result.value["body"][:width].norm(order) <= 1.5 * largest * 2 / 5 * (1 + 1e-9)
        assert result.value["body"].norm(order) <= 1.5 * largest


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16])
@pytest.mark.parametrize("is_shifted", [False, True])
def test_the_kernels_agree_with_torch(monkeypatch, dtype, is_shifted):
    *updates, origin = draw_updates(8, 0, dtype)
    for update in (*updates, origin):
        update["other type"] = update["head"].float()
    updates[0]["body"][5] = 900
    updates[1] = scale_update(updates[1], -3)
    updates[2]["head"][-1] = torch.nan
    rows = Shifted(updates, scale_update(origin, 0.25)) if is_shifted else updates
    rule = byzflow.parse("screened_mean", f=2)
    compiled = rule.explain(rows)
    monkeypatch.setattr(kernels, "load_library", lambda: None)
    plain = rule.explain(rows)
    assert compiled.rejected == plain.rejected == (2,)
    torch.testing.assert_close(compiled.value, plain.value)
    torch.testing.assert_close(compiled.weights, plain.weights, rtol=1e-5, atol=1e-7)
    torch.testing.assert_close(compiled.distances, plain.distances, rtol=1e-5, atol=0)


@pytest.mark.parametrize("spec", ["bucketing | screened_mean", "nnm | screened_mean", "layerwise(rule=screened_mean)"])
def test_it_runs_inside_other_operators(spec):
    server = StatefulServer(spec)
    for seed in range(2):
        updates = draw_updates(9, seed)
        result = server.run_round([scale_update(updates[0], 1e6), *updates[1:]])
    assert (result.value["body"] - average_updates(updates)["body"]).norm() < 0.5 * updates[0]["body"].norm()


def test_a_row_that_an_earlier_stage_drops_does_not_shorten_the_step():
    class DropFirst(byzflow.PreAggregator):
        name = "drop_first"
        drops_rows = True

        def weights(self, gram):
            return torch.arange(gram.n).bool().double().diag()

    result = (DropFirst() >> byzflow.parse("screened_mean", f=1)).explain(torch.ones(5, 3))
    assert result.weights.tolist() == pytest.approx([0, 0.25, 0.25, 0.25, 0.25])
    assert result.state["sender_evidence"][0] is None


def test_the_sample_depends_on_the_first_updates_of_all_clients():
    rule = byzflow.parse("screened_mean", f=1)
    updates = draw_updates(5, 0)
    state = rule.explain(updates).state
    other = [*updates[:4], scale_update(updates[4], 1.05)]
    assert rule.explain(other).state["sample_seed"] != state["sample_seed"]
    assert rule.explain(other, **state).state["sample_seed"] == state["sample_seed"]


@pytest.mark.parametrize("extras", [{"sender_evidence": [None]}, {"sender_evidence": "abcde"}, {"sample_seed": -1}])
def test_an_invalid_state_is_refused(extras):
    with pytest.raises(ExtraError, match=next(iter(extras))):
        byzflow.parse("screened_mean", f=1)(draw_updates(5, 0), **extras)


def test_validation_drops_a_harmful_update_only_for_a_clear_gain():
    rule = byzflow.parse("vetted_mean", f=1)
    updates = np.ones((5, 100))

    def compute_loss(update):
        return 10 - update[0]

    updates[3, 0] = 0.9
    assert rule.explain(updates, server_loss=compute_loss).weights.tolist() == pytest.approx([0.2] * 5)
    updates[3, 0] = -1
    assert rule.explain(updates, server_loss=compute_loss).weights.tolist() == [0.25, 0.25, 0.25, 0, 0.25]
    with pytest.raises(RowsError, match="NaN or Inf"):
        rule(updates, server_loss=lambda update: np.nan)
