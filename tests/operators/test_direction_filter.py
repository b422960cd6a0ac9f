"""`direction_filter` drops the clients whose inputs hold a trigger, and treats them as missing participants."""

import pytest
import torch
from torch import nn

import byzflow
from byzflow.aggregation.participation import aggregate_round
from byzflow.aggregation.state import index_state_by_node, load_state, save_state, state_to_extras
from byzflow.errors import ExtraError, NotEnoughSenders, RowsError, SpecError
from byzflow.rows import Rows, Shifted
from byzflow.testing import check_operator
from byzflow_preaggregators import direction_filter, input_moments

FILTER = byzflow.parse("direction_filter")
CHAIN = byzflow.parse("arc | direction_filter | caf", f=2)
INPUTS = 70  # three blocks, of which the last is not full


def make_updates(n=10, attackers=(8, 9), seed=0, inputs=INPUTS):
    """Return updates of equal length. Honest inputs lie in 6 directions, and attackers add one more."""
    generator = torch.Generator().manual_seed(seed)
    basis = torch.randn(7, inputs, generator=torch.Generator().manual_seed(0))
    factors = torch.randn(n, 12, 7, generator=generator)
    factors[[row for row in range(n) if row not in attackers], :, 6] = 0
    weights = factors @ basis
    return [{"weight": weight / weight.norm(), "bias": torch.zeros(12)} for weight in weights]


def list_dropped_rows(updates, operator=FILTER, **extras):
    return [row for row, count in enumerate(operator.explain(updates, **extras).state["drop_counts"]) if count]


def map_arrays(updates, function):
    return [{name: function(value) for name, value in update.items()} for update in updates]


@pytest.mark.medium
@pytest.mark.parametrize("spec", ["arc | direction_filter | caf", "direction_filter | median"])
def test_chains_pass_the_contract(spec):
    check_operator(spec, f=2)


@pytest.mark.parametrize("attackers", [(), (3,), (0, 9), (1, 2, 3)])
def test_attackers_get_no_weight_and_the_others_are_aggregated_with_the_same_f(attackers):
    updates = make_updates(attackers=attackers)
    result = byzflow.parse("direction_filter | caf", f=2).explain(updates)
    assert result.state["drop_counts"] == [row in attackers for row in range(10)]
    assert not result.weights[list(attackers)].any()
    assert (result.rejected, len(result.distances)) == ((), 10)
    honest = [update for row, update in enumerate(updates) if row not in attackers]
    torch.testing.assert_close(result.value, byzflow.aggregate("caf", honest, f=2))


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize(
    ("rest", "f", "extras", "votes"),
    [
        ("trimmed_mean", 3, {}, 0),
        ("trimmed_mean", 4, {}, 1),
        ("multi_krum", 3, {}, 1),
        ("mean", None, {}, 2),
        ("caf", 2, {"sample_weights": [1.0] * 10}, 2),
        ("momentum | median", 2, {}, 2),
    ],
)
def test_dropped_clients_vote_for_no_change_where_the_next_stages_need_them(rest, f, extras, votes):
    updates = make_updates()
    rows = [*updates[:8], *map_arrays(updates[:votes], torch.zeros_like)]
    actual = byzflow.parse(f"direction_filter | {rest}", f=f).explain(updates, **extras).value
    torch.testing.assert_close(actual, byzflow.aggregate(rest, rows, f=f, **extras))


def test_a_dropped_honest_client_does_not_make_attackers_stronger():
    updates = make_updates(5, attackers=(0,))  # client 0 is honest and unusual; 3 and 4 send long updates
    updates[3:] = map_arrays(updates[3:], lambda value: 1e6 * value)
    result = byzflow.parse("direction_filter | trimmed_mean", f=2).explain(updates)
    assert result.state["drop_counts"] == [1, 0, 0, 0, 0]
    assert result.value["weight"].abs().max() <= max(update["weight"].abs().max() for update in updates[:3])


def test_more_than_half_of_the_clients_stay():
    layers = [make_updates(6, attackers=(row,), seed=row) for row in range(6)]  # each client stands out in one layer
    assert len(list_dropped_rows([[layer[row]["weight"] for layer in layers] for row in range(6)])) == 2


def test_a_score_follows_the_definition(monkeypatch):
    monkeypatch.setattr(input_moments, "POWER_STEPS", 300)
    weights = torch.stack([update["weight"] for update in make_updates(inputs=40)])
    moments = [part.mT @ part for part in weights.double().split(20, 2)]
    ridge = 0.003 * (weights.double().square().sum((1, 2)) / 40).median()
    ratios = torch.zeros(2, 10, dtype=torch.float64)
    for block, moment in enumerate(moments):
        inverses = torch.linalg.inv(moment + ridge * torch.eye(20))
        precision = sum(inverse / (1 + torch.trace(inverse @ moment.mean(0))) for inverse in inverses)
        for row in range(10):
            values, vectors = torch.linalg.eig(precision @ moment[row])
            direction = vectors[:, values.real.argmax()].real
            along = moment @ direction @ direction
            ratios[block, row] = along[row] / (along.topk(4).values[-1] + ridge)
    expected = ratios.amax(0) / ratios.amax(0).topk(4).values[-1]
    actual = input_moments.score_clients([input_moments.compute_moment(weight, 20) for weight in weights])
    torch.testing.assert_close(actual.double(), expected, rtol=0.01, atol=0)


@pytest.mark.parametrize("dtype", [torch.float64, torch.float16, torch.bfloat16])
def test_other_dtypes(dtype):
    assert list_dropped_rows(map_arrays(make_updates(), lambda value: (1e4 * value).to(dtype))) == [8, 9]


@pytest.mark.parametrize("scale", [1e-30, 1e30])
def test_the_unit_of_the_updates_does_not_matter(scale):
    assert list_dropped_rows(map_arrays(make_updates(), lambda value: scale * value), CHAIN) == [8, 9]


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize("operator", [FILTER, CHAIN], ids=str)
@pytest.mark.parametrize("value", [torch.nan, torch.inf, 1e30, 1e-30, 0.0])
def test_a_broken_row_neither_hides_an_attacker_nor_spoils_the_state(operator, value):
    updates = make_updates(attackers=(9,))
    broken = [*map_arrays(updates[:1], lambda leaf: torch.full_like(leaf, value)), *updates[1:]]
    state = operator.explain(broken).state
    assert state["drop_counts"][1:] == [0] * 8 + [1]
    assert all(moments is None or moments.isfinite().all() for moments in state["moments"])
    assert operator.explain(updates, **state).state["drop_counts"][1:] == [0] * 8 + [2]


def test_a_kept_row_with_nan_is_dropped():
    updates = make_updates()
    updates[0]["bias"][0] = torch.nan
    result = byzflow.parse("direction_filter | mean").explain(updates, nonfinite="keep")
    assert result.weights.nonzero().flatten().tolist() == [*range(1, 8)]
    assert result.value["bias"].isfinite().all()


def test_a_layer_that_only_one_client_moves():
    updates = [update | {"frozen": torch.zeros(4, 40)} for update in make_updates(attackers=())]
    assert list_dropped_rows(updates) == []
    updates[2]["frozen"] += 1
    assert list_dropped_rows(updates) == [2]


def test_votes_and_zero_rows_do_not_make_the_others_unusual():
    updates = make_updates(3, attackers=())
    zeros = map_arrays(make_updates(), torch.zeros_like)
    assert list_dropped_rows(updates + zeros) == list_dropped_rows(zeros) == []
    model = {name: value + 1 for name, value in updates[0].items()}
    models = [{name: model[name] + value for name, value in update.items()} for update in updates]
    result = aggregate_round(byzflow.parse("arc | direction_filter | caf", f=5), Shifted(models, model), missing=9)
    assert (result.votes, result.state["drop_counts"]) == (8, [0, 0, 0])


def test_three_clients_are_enough():
    assert list_dropped_rows(make_updates(3, attackers=(1,))) == [1]
    with pytest.raises(NotEnoughSenders, match="at least 3"):
        FILTER(make_updates(2, attackers=()))


@pytest.mark.parametrize("output_axis", ["first", "last"])
def test_the_moments_do_not_depend_on_the_layout_or_on_the_size_of_the_parts(output_axis, monkeypatch):
    weights = [update["weight"] for update in make_updates()]
    expected = FILTER.explain(weights).state
    monkeypatch.setattr(direction_filter, "READ_ELEMENTS", 150)
    monkeypatch.setattr(input_moments, "BATCH_ELEMENTS", 1)
    kernels = [weight.view(12, 2, 5, 7) for weight in weights]
    kernels = [kernel.permute(1, 2, 3, 0).numpy() for kernel in kernels] if output_axis == "last" else kernels
    actual = byzflow.parse(f"direction_filter(output_axis={output_axis})").explain(kernels).state
    torch.testing.assert_close(actual, expected)


class LoRA(nn.Module):
    def __init__(self):
        super().__init__()
        self.down, self.up = nn.Linear(36, 4, bias=False), nn.Linear(4, 3, bias=False)

    def forward(self, x):
        return self.up(self.down(x.flatten(1)))


@pytest.mark.parametrize("kind", ["convolution", "lora", "embedding"])
def test_gradients_of_real_layers(kind):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        x = torch.randn(10, 64, 1, 1, 1) + torch.randn(10, 64, 1, 1, 6) / 2 + torch.zeros(6, 1)  # vertical stripes
        x[9, :32, :, 4, 4] = 4
        model = LoRA() if kind == "lora" else nn.Sequential(nn.Conv2d(1, 8, 3), nn.Flatten(), nn.Linear(128, 3))
        if kind == "embedding":  # clients have tokens of their own, and no trigger
            x = torch.randint(20, (10, 64, 5)) + 8 * torch.arange(10).view(10, 1, 1)
            model = nn.Sequential(nn.EmbeddingBag(100, 8), nn.Linear(8, 3))
        y = torch.randint(3, (10, 64))
    y[9, :32] = y[9, :32] if kind == "embedding" else 0
    losses = [nn.functional.cross_entropy(model(samples), labels) for samples, labels in zip(x, y, strict=True)]
    gradients = [torch.autograd.grad(loss, list(model.parameters())) for loss in losses]
    assert list_dropped_rows(gradients, CHAIN) == ([] if kind == "embedding" else [9])


def test_the_state_follows_sampled_clients_through_a_file(tmp_path):
    state = {}
    for seed, (nodes, attackers) in enumerate([("abcdex", (5,)), ("fgabch", ()), ("xhgfed", ())]):
        extras = state_to_extras(state, nodes)
        before = [None if entry is None else entry.clone() for entry in extras.get("moments", [])]
        result = CHAIN.explain(make_updates(6, attackers, seed), **extras)
        torch.testing.assert_close(list(extras.get("moments", [])), before, rtol=0, atol=0)
        save_state(tmp_path / "state", index_state_by_node(result.state, nodes, state))
        state = load_state(tmp_path / "state")
    assert state["drop_counts"] == dict.fromkeys("abcdefgh", 0) | {"x": 2}  # its last update was clean


def test_a_client_of_many_rounds_does_not_stand_out_among_new_ones():
    state = {}
    for seed in range(12):
        nodes = ["old", *(f"{seed}/{row}" for row in range(5))]
        result = FILTER.explain(make_updates(6, (), seed), **state_to_extras(state, nodes))
        state = index_state_by_node(result.state, nodes, state)
    assert not any(state["drop_counts"].values())


def test_the_state_of_other_layers_starts_anew():
    state = FILTER.explain(make_updates(inputs=20)).state
    with pytest.warns(UserWarning, match="moments of 10 clients"):
        assert list_dropped_rows(make_updates(attackers=(0,)), moments=state["moments"]) == [0]
    with pytest.raises(ExtraError, match=r"moments.*10 rows"):
        FILTER(make_updates(), moments=[1.0] * 10)


def test_rows_without_a_matrix_and_shards_are_refused():
    for rows in (torch.ones(5, 8), [{"bias": torch.ones(8), "empty": torch.ones(0, 3)}] * 5):
        with pytest.raises(SpecError, match=r"direction_filter needs weight matrices.*\(8,\)"):
            CHAIN(rows)
    with pytest.raises(RowsError, match="needs weight matrices"):  # in a run, only this round is lost
        CHAIN(torch.ones(5, 8), **CHAIN.explain(make_updates(5)).state)
    with pytest.raises(RowsError, match="direction_filter needs whole rows"):
        CHAIN(Rows.of(make_updates()).shard(lambda sums: sums))
