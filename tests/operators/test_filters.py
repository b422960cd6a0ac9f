"""Rules that filter rows: dnc, sign_guard, clipped_clustering, flame, gas, and those that trust: fltrust, foolsgold."""

import math
from typing import Any

import pytest
import torch
from torch import Tensor

import byzflow
from byzflow.errors import ExtraError, NoPrivacy, RowsError, SpecError
from byzflow.operators import Operator


def draw_rows(n: int = 9, d: int = 40, seed: int = 0, mean: float = 0.0) -> Tensor:
    return mean + torch.randn(n, d, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def compute_weights(operator: Operator | str, x: Any, f: int | None = None, **extras: Any) -> Tensor:
    row_weights = byzflow.parse(operator, f=f).explain(x, **extras).weights
    assert row_weights is not None
    return row_weights


# dnc


def test_dnc_on_a_sample_of_coordinates_finds_the_same_attackers() -> None:
    x = draw_rows(20, 5000)
    x[:4] += 1
    whole, sampled = compute_weights("dnc(r=5000)", x, 4), compute_weights("dnc(r=500)", x, 4)
    assert whole[:4].sum() == 0
    assert torch.equal(whole, sampled)
    split = [{"a": row[:7], "b": row[7:4000], "c": row[4000:]} for row in x]
    assert torch.equal(compute_weights("dnc(r=500)", split, 4), sampled)
    mixed = byzflow.aggregate("nnm", x, f=4)
    actual = byzflow.aggregate("nnm | dnc(r=500)", x, f=4)  # picks from rows that were never computed as a whole
    torch.testing.assert_close(actual, byzflow.aggregate("dnc(r=500)", mixed, f=4))


def test_dnc_looks_at_the_sample_only_and_draws_anew_each_round() -> None:
    operator = byzflow.parse("dnc(r=30)", f=2)
    x = draw_rows(10, 3000)
    first = operator.explain(x)
    assert first.state == {"round": 1}
    assert torch.equal(operator(x), first.value)
    others = [operator.explain(x, round=r).weights for r in range(1, 10)]
    assert any(not torch.equal(first.weights, other) for other in others)


def test_dnc_keeps_what_survives_every_iteration() -> None:
    x = draw_rows(12, 3000)
    counts = [int((compute_weights(f"dnc(r=30, iters={k})", x, 3) > 0).sum()) for k in (1, 2, 3)]
    assert counts[0] == 9
    assert counts[2] < counts[1] < 9


@pytest.mark.medium
def test_dnc_raises_if_it_drops_all_updates() -> None:
    with pytest.raises(RowsError, match="dropped every row"):
        byzflow.aggregate("dnc(r=5, iters=1000)", draw_rows(7, 3000), f=3)


# sign_guard


def test_sign_guard_tests_the_norm_from_above_and_before_clipping() -> None:
    x = draw_rows(9, 400, mean=0.2)
    usual = int(compute_weights("sign_guard", x).argmax())
    x[0], x[1] = 4 * x[usual], 0.05 * x[usual]  # equal signs: by the norm alone
    kept = compute_weights("sign_guard", x)
    assert kept[0] == kept[1] == 0
    assert float(compute_weights("sign_guard(upper=5)", x)[0]) > 0
    assert float(compute_weights("sign_guard(lower=0)", x)[1]) > 0


def test_sign_guard_clips_to_the_median_norm() -> None:
    x = draw_rows(9, 400, mean=0.2)
    x[0] *= 2
    value = byzflow.aggregate("sign_guard(share=1)", x)
    kept = compute_weights("sign_guard(share=1)", x)
    typical = x.norm(dim=1).median()
    assert float(kept[0]) * float(x[0].norm()) == pytest.approx(float(typical) / int((kept > 0).sum()))
    torch.testing.assert_close(kept @ x, value)


@pytest.mark.parametrize("clustering", ["meanshift", "2-means"])
def test_sign_guard_filters_by_sign_statistics(clustering: str) -> None:
    x = draw_rows(10, 2000, mean=0.5)
    x[:3] *= -1  # the norms are the same
    kept = compute_weights(f"sign_guard(clustering={clustering})", x, 3)
    assert kept[:3].sum() == 0
    assert float(kept.sum()) > 0.5


def test_sign_guard_counts_zeros() -> None:
    x = draw_rows(9, 2000)
    x[:2, ::2] = 0
    x[:2] *= math.sqrt(2)
    assert compute_weights("sign_guard", x, 2)[:2].sum() == 0


def test_sign_guard_sim_remembers_the_result_and_uses_it() -> None:
    g = torch.Generator().manual_seed(0)
    aim = torch.randn(600, generator=g).double()
    x = 0.3 * draw_rows(10, 600) + aim
    x[:3] = 0.3 * draw_rows(3, 600, 1) + torch.where(torch.arange(600) % 2 == 0, aim.roll(1), aim.roll(2))
    operator = byzflow.parse("sign_guard(variant=sim, share=1)")
    first = operator.explain(x)
    assert set(first.state) == {"previous", "round"}
    second = compute_weights(operator, x, previous=aim)
    assert second[:3].sum() == 0
    assert byzflow.parse("sign_guard").explain(x).state == {"round": 1}


def test_sign_guard_raises_if_no_update_passes() -> None:
    with pytest.raises(RowsError, match="no update"):
        byzflow.aggregate("sign_guard(upper=1)", torch.tensor([[1.0], [100.0]]))


# clipped_clustering


def test_clipped_clustering_remembers_norms() -> None:
    operator = byzflow.parse("clipped_clustering", f=2)
    x = draw_rows(9, 40, mean=1)
    first = operator.explain(x)
    torch.testing.assert_close(first.state["history"], x.norm(dim=1))
    second = operator.explain(10 * x, **first.state)
    assert second.state["history"].numel() == 18
    limit = torch.cat([x.norm(dim=1), 10 * x.norm(dim=1)]).sort().values[8:10].mean()
    clipped = 10 * x * (limit / (10 * x).norm(dim=1)).clamp(max=1)[:, None]
    kept = (second.weights > 0)[:, None]
    torch.testing.assert_close(second.value, (clipped * kept).sum(0) / kept.sum())
    long = operator.explain(x, history=torch.ones(10_000))
    assert long.state["history"].numel() == 10_000
    torch.testing.assert_close(long.state["history"][-9:], x.norm(dim=1))
    with pytest.raises(ExtraError, match="history"):
        operator(x, history=[1.0, math.nan])


def test_clipped_clustering_keeps_the_larger_cluster() -> None:
    x = draw_rows(9, 40, mean=1)
    x[:3] *= -1
    kept = compute_weights("clipped_clustering", x, 3)
    assert kept[:3].sum() == 0
    assert (kept[3:] > 0).all()
    x = torch.tensor([[1.0, 0], [0, 1.0], [1.0, 0], [0, 1.0]])
    assert compute_weights("clipped_clustering", x).tolist() == [0.5, 0, 0.5, 0]
    assert byzflow.aggregate("clipped_clustering(max_tau=0.1)", x).tolist() == pytest.approx([0.1, 0])


# flame


def test_flame_admits_the_majoritys_cluster_and_clips() -> None:
    x = draw_rows(11, 300, mean=1)
    x[:4] *= -1
    x[4] *= 9
    row_weights = compute_weights("flame", x, 4)
    assert row_weights[:4].sum() == 0
    admitted = int((row_weights > 0).sum())
    assert admitted >= 6
    typical = x.norm(dim=1).median()
    largest = row_weights * x.norm(dim=1)
    assert float(largest.max()) <= float(typical) / admitted * (1 + 1e-9)


def test_flame_noise_has_its_size_and_changes_with_the_round() -> None:
    x = draw_rows(7, 20_000)
    clean = byzflow.aggregate("flame(lam=0)", x)
    operator = byzflow.parse("flame(lam=0.5)")
    first = operator.explain(x)
    noise = first.value - clean
    sigma = 0.5 * float(x.norm(dim=1).median())
    assert float(noise.std()) == pytest.approx(sigma, rel=0.03)
    assert abs(float(noise.mean())) < 4 * sigma / math.sqrt(20_000)
    repeated, later = operator(x), operator.explain(x, **first.state)
    assert torch.equal(repeated, first.value)
    assert later.state == {"round": 2}
    assert abs(float(torch.corrcoef(torch.stack([noise, later.value - clean]))[0, 1])) < 0.05
    cut = operator([{"a": row[:3], "b": row[3:7000], "c": row[7000:]} for row in x])
    torch.testing.assert_close(torch.cat([cut["a"], cut["b"], cut["c"]]), first.value)


def test_flame_warns_that_epsilon_gives_no_privacy() -> None:
    with pytest.warns(NoPrivacy, match="no differential privacy") as caught:
        flame = byzflow.parse("flame(epsilon=100, delta=0.01)")
    assert flame.noise == pytest.approx(math.sqrt(2 * math.log(125)) / 100)
    assert f"flame(lam={flame.noise})" in str(caught[0].message)
    with pytest.raises(SpecError, match="together"):
        byzflow.parse("flame(epsilon=1)")


def test_flame_can_compare_whole_models() -> None:
    updates = draw_rows(7, 50)
    model = 3 * draw_rows(1, 50, 1)[0]
    row_weights = compute_weights("flame", updates, model=model)
    whole = (compute_weights("flame", updates + model) > 0).nonzero().flatten()
    assert torch.equal((row_weights > 0).nonzero().flatten(), whole)
    assert not torch.equal(row_weights > 0, compute_weights("flame", updates) > 0)


# gas


def test_gas_scores_by_parts() -> None:
    x = draw_rows(10, 60)
    x[:2] += 3
    for rule in ("median", "krum", "nnm | trimmed_mean", "bulyan(f=1)"):
        row_weights = compute_weights(f"gas(rule={rule}, p=6)", x, 2)
        assert row_weights[:2].sum() == 0
        assert row_weights[2:].tolist() == pytest.approx([1 / 8] * 8)


def test_gas_by_hand() -> None:
    x = draw_rows(9, 11)
    d, kept = 11, compute_weights("gas(rule=median, p=11)", x, 3)
    score = sum((x[:, k] - x[:, k].median()).abs() for k in range(d))
    assert set((kept > 0).nonzero().flatten().tolist()) == set(score.argsort()[:6].tolist())
    whole = (x - byzflow.aggregate("median", x)).norm(dim=1).argsort()[:6]
    assert set((compute_weights("gas(rule=median, p=1)", x, 3) > 0).nonzero().flatten().tolist()) == set(whole.tolist())


def test_gas_draws_its_parts_by_round_and_passes_f_on() -> None:
    operator = byzflow.parse("gas(rule=krum, p=3)", f=3)
    assert str(operator) == "gas(f=3, rule=krum(f=3), p=3)"
    assert operator.min_senders == 9
    x = draw_rows(12, 50)
    weights_by_round = [operator.explain(x, round=r).weights for r in range(8)]
    assert any(not torch.equal(weights_by_round[0], other) for other in weights_by_round[1:])
    x[3, 0] = torch.nan
    assert operator.explain(x).operator == "gas(f=3, rule=krum(f=3), p=3)"
    for spec in ("gas(rule=nnm)", "gas(rule=ipm)", "gas(rule=fltrust)"):
        with pytest.raises(SpecError, match="gas"):
            byzflow.parse(spec, f=1)


# fltrust


def test_fltrust_needs_the_server_update() -> None:
    with pytest.raises(ExtraError, match="pass server="):
        byzflow.aggregate("fltrust", draw_rows())
    with pytest.raises(RowsError, match="none is trusted"):
        byzflow.aggregate("fltrust", draw_rows(), server=torch.zeros(40))


def test_fltrust_gives_every_trusted_row_the_servers_norm() -> None:
    server = draw_rows(1, 40, 5)[0]
    x = server + draw_rows(6, 40) / 4
    x[0] *= -1
    x[1] *= 1e30
    value, row_weights = byzflow.aggregate("fltrust", x, server=server), compute_weights("fltrust", x, server=server)
    assert row_weights[0] == 0
    trust = torch.cosine_similarity(x, server[None]).clamp(min=0)
    torch.testing.assert_close(row_weights * x.norm(dim=1), trust / trust.sum() * server.norm())
    assert float(value.norm()) <= float(server.norm())


# foolsgold


def run_rounds_with_sybils(operator: Operator, rounds: int, sybils: int = 3) -> tuple[Tensor, dict[str, Any]]:
    """Honest senders who differ, and sybils who share an aim; the weights of the last round and the state."""
    own, aim = draw_rows(6, 200, 1), draw_rows(1, 200, 2)[0]
    state: dict[str, Any] = {}
    row_weights = torch.empty(0)
    for t in range(rounds):
        noise = draw_rows(6 + sybils, 200, 10 + t)
        x = 3 * noise
        x[sybils:] += own
        x[:sybils] += aim
        outcome = operator.explain(x, **state)
        assert outcome.weights is not None
        row_weights, state = outcome.weights, dict(outcome.state)
    return row_weights, state


@pytest.mark.medium
def test_foolsgold_finds_sybils_over_the_rounds() -> None:
    first, _ = run_rounds_with_sybils(byzflow.parse("foolsgold"), 1)
    last, state = run_rounds_with_sybils(byzflow.parse("foolsgold"), 30)
    assert float(first[:3].min()) > 0.5  # one noisy round says nothing
    assert float(last[:3].max()) == 0
    assert float(last[3:].min()) > 0.5
    assert len(state["history"]) == 9
    without_memory, state = run_rounds_with_sybils(byzflow.parse("foolsgold(memory=false)"), 30)
    assert float(without_memory[:3].min()) > 0.5
    assert state == {}


def test_foolsgold_history_is_the_sum_of_rows() -> None:
    operator, x, y = byzflow.parse("foolsgold(normalize=true)"), draw_rows(5), draw_rows(5, seed=1)
    state = operator.explain(y, **operator.explain(x).state).state
    torch.testing.assert_close(torch.stack(list(state["history"])), x + y)
    assert float(compute_weights(operator, y, **operator.explain(x).state).sum()) == pytest.approx(1)
    bad = y.clone()
    bad[2, 0] = torch.nan
    kept = operator.explain(bad, **operator.explain(x).state).state["history"]
    torch.testing.assert_close(kept[2], x[2])  # a rejected row adds nothing
    torch.testing.assert_close(kept[3], x[3] + y[3])


def test_foolsgold_survives_senders_of_huge_rows() -> None:
    operator, state = byzflow.parse("foolsgold"), {}
    x = draw_rows(5).float()
    x[0] = 3e38
    for _ in range(3):
        outcome = operator.explain(x, **state)
        state = dict(outcome.state)
        assert all(bool(torch.isfinite(row).all()) for row in state["history"])


def test_foolsgold_by_hand() -> None:
    x = torch.tensor([[1.0, 0.0], [1.0, 0.0], [0.0, 1.0]], dtype=torch.float64)
    assert compute_weights("foolsgold", x).tolist() == [0, 0, 1]
    assert compute_weights("foolsgold", x[:2]).tolist() == [0, 0]  # nobody differs
    assert compute_weights("foolsgold", x[:1]).tolist() == [1]


def test_foolsgold_pardons_an_honest_client_that_a_sybil_resembles() -> None:
    """Sender by sender, as the paper writes it."""
    x = draw_rows(8, 6)
    x[1] = x[0] + 0.05 * draw_rows(1, 6, 1)[0]
    x[2] = x[0] + 2.2 * draw_rows(1, 6, 2)[0]
    similarities = torch.cosine_similarity(x[:, None], x[None, :], dim=2).fill_diagonal_(0)
    closest = [float(similarities[i].max()) + 1e-5 for i in range(8)]
    dissimilarities = []
    for i in range(8):
        pardoned = [float(similarities[i, j]) * min(1, closest[i] / closest[j]) for j in range(8)]
        dissimilarities.append(min(1, max(0, 1 - max(pardoned))))
    expected = []
    for dissimilarity in dissimilarities:
        share = dissimilarity / max(dissimilarities)
        logit = math.inf if share == 1 else math.log(share / (1 - share)) if share else -math.inf
        expected.append(min(1, max(0, logit + 0.5)))
    assert compute_weights("foolsgold", x).tolist() == pytest.approx(expected)
    assert 0 < expected[2] < 1


def test_foolsgold_after_pre_aggregators() -> None:
    operator = byzflow.parse("clipping(c=1) | foolsgold")
    x = draw_rows(4)
    state = operator.explain(x).state
    clipped = x / x.norm(dim=1, keepdim=True)
    torch.testing.assert_close(torch.stack(list(state["history"])), clipped)
    torch.testing.assert_close(torch.stack(list(operator.explain(x, **state).state["history"])), 2 * clipped)
    with pytest.raises(ExtraError, match="put it before"):
        byzflow.aggregate("bucketing | foolsgold", x, history=list(x))


# all of them


@pytest.mark.sweep(quick=7)
@pytest.mark.parametrize(
    "spec",
    ["dnc(r=7)", "gas(rule=median)", "aksel", "foundation_fl", "huber(threshold=1)", "auto_gm", "fed_rdf",
     "sign_majority", "sign_guard", "layerwise(rule=krum)", "nnm | dnc(r=7)"],
)  # fmt: skip
def test_rows_kept_although_they_are_not_finite_do_not_take_over(spec: str) -> None:
    x = draw_rows(11, 60, mean=0.3)
    x[0] = torch.nan
    x[5, 3] = torch.inf
    value = byzflow.aggregate(spec, x, f=2, nonfinite="keep")
    assert bool(torch.isfinite(value).all())
    assert float(value.abs().max()) < 5


@pytest.mark.parametrize("spec", ["clipped_clustering", "flame", "foolsgold"])
def test_rules_of_angles_cannot_keep_rows_that_are_not_finite(spec: str) -> None:
    x = draw_rows(11)
    x[0] = torch.nan
    with pytest.raises(RowsError, match="nonfinite='reject'"):
        byzflow.aggregate(spec, x, f=2, nonfinite="keep")
