"""A server learns the heads of single sites, and an attacker cannot use that to rewrite other arrays."""

import copy
import json
import pickle
import re
from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from itertools import chain

import numpy as np
import pytest
import torch

import byzflow
from byzflow.errors import ArgumentError, SpecError

BODY = "body.weight"
HEAD_SHAPE = 4, 16


class Sites:
    """Each site moves the body and some other arrays halfway to a target. An attacker has another target."""

    def __init__(self, shapes: Mapping[str, tuple[int, ...]], validates=False, is_named=True, **options) -> None:
        self.random = np.random.default_rng(0)
        self.first = {name: self.random.normal(size=shape) for name, shape in {BODY: (16, 32), **shapes}.items()}
        self.target = {name: self.random.normal(size=array.shape) for name, array in self.first.items()}
        self.model = dict(self.first)
        self.is_named = is_named
        self.server = byzflow.RobustServer(server_loss=self.compute_loss if validates else None, **options)

    def compute_loss(self, model) -> float:
        return float(sum(np.square(model[name] - target).sum() for name, target in self.target.items()))

    def train(self, names: Iterable[str], attacked: Iterable[str] = ()) -> dict[str, np.ndarray]:
        model = dict(self.model)
        for name in BODY, *names:
            noise = 0.05 * self.random.normal(size=model[name].shape)
            model[name] = (model[name] + self.target[name] + noise) / 2
        return model | {name: model[name] + 0.1 for name in attacked}

    def run_round(self, models) -> None:
        if self.is_named:
            self.model = self.server.aggregate(models, start=self.model).value
        else:
            lists = {node: list(model.values()) for node, model in models.items()}
            arrays = self.server.aggregate(lists, start=list(self.model.values())).value
            self.model = dict(zip(self.model, arrays, strict=True))

    def train_heads(self, heads, rounds, nodes=None, attacks=None) -> None:
        """`nodes` has the site of each node id, and `attacks` a node's own arrays and those that it attacks."""
        nodes = dict(enumerate(range(len(heads)))) if nodes is None else nodes
        for _ in range(rounds):
            models = {node: None if site is None else self.train([heads[site]]) for node, site in nodes.items()}
            self.run_round(models | {node: self.train(*arrays) for node, arrays in (attacks or {}).items()})

    def measure_error(self, name: str) -> float:
        """Return the share of the distance to the target that is left."""
        return np.linalg.norm(self.model[name] - self.target[name]) / np.linalg.norm(
            self.first[name] - self.target[name]
        )


def make_heads(count: int, pattern: str = "heads.{}.weight") -> list[str]:
    return [pattern.format(site) for site in range(count)]


def make_sites(names: Iterable[str], **options) -> Sites:
    return Sites(dict.fromkeys(names, HEAD_SHAPE), **options)


@pytest.mark.parametrize("options", [{}, {"f": 1}, {"validates": True}, {"validates": True, "f": 1}], ids=str)
def test_heads_move_as_in_the_plain_mean(options):
    heads = make_heads(5)
    robust, plain = make_sites(heads, **options), make_sites(heads, aggregator="mean")
    for sites in robust, plain:
        sites.train_heads(heads, 8)
    for head in heads:
        assert robust.measure_error(head) == pytest.approx(plain.measure_error(head), abs=0.05)
        assert plain.measure_error(head) < 0.5


@pytest.mark.parametrize("name", ["adaptive_mean", "screened_mean"])
def test_a_named_rule_learns_them_only_with_its_parameter(name):
    heads = make_heads(5)
    sites = make_sites(heads, aggregator=name, f=1)
    sites.train_heads(heads, 2)
    assert [sites.measure_error(head) for head in heads] == [1] * 5


@pytest.mark.parametrize(
    ("heads", "classes", "is_named"),
    [
        (make_heads(5, "head{}.weight"), (2, 2, 2, 2, 10), True),
        (make_heads(5, "class{}"), (4, 4, 4, 4, 4), True),
        (["heads.boston.w", "heads.new_york.w", "heads.rome.w", "heads.oslo.w", "heads.lima.w"], (3, 4, 5, 6, 7), True),
        (["cat_head.w", "dog_head.w", "sea_lion_head.w", "cow_head.w", "ant_head.w"], (3, 4, 5, 6, 7), True),
        (make_heads(5), (2, 3, 4, 5, 10), False),
        (make_heads(5), (10, 10, 10, 10, 2), False),
    ],
)
def test_heads_of_other_names_and_sizes_are_learned(heads, classes, is_named):
    sites = Sites({head: (count, 16) for head, count in zip(heads, classes, strict=True)}, is_named=is_named)
    sites.train_heads(heads, 8)
    assert max(map(sites.measure_error, heads)) < 0.8


def test_validation_data_need_no_reply_from_each_site():
    heads = make_heads(5)
    sites = make_sites(heads, validates=True)
    sites.train_heads(heads, 6, {0: 0, 1: 1, 2: 2, 3: 3, 4: None})
    assert max(map(sites.measure_error, heads[:4])) < 0.6


@pytest.mark.parametrize("validates", [False, True])
def test_sampled_sites_learn_their_heads_also_under_new_ids(validates):
    heads = make_heads(10)
    sites = make_sites(heads, validates=validates)
    for number in range(8):
        sampled = [(5 * number + offset) % 10 for offset in range(5)]
        sites.train_heads(heads, 1, {100 * number + site: site for site in sampled})
    assert max(map(sites.measure_error, heads)) < 0.75


def test_a_site_that_joins_converged_ones_learns_at_their_first_pace():
    heads = make_heads(5)
    sites = make_sites(heads, f=1)
    sites.train_heads(heads[:4], 30)
    sites.target[BODY] += 1  # so that the update is no outlier
    sites.train_heads(heads, 2)
    assert sites.measure_error(heads[4]) < 0.85


def test_sites_may_turn_to_further_experts_together():
    experts = make_heads(10)
    sites = make_sites(experts)
    sites.train_heads(experts[:5], 2)
    sites.train_heads(experts[5:], 8)
    sites.train_heads(experts[1:6], 8)
    assert max(map(sites.measure_error, experts[1:])) < 0.5


def test_a_site_may_begin_its_head_late():
    heads = make_heads(5)
    sites = make_sites(heads)
    sites.train_heads(heads, 2, attacks={4: ([], [])})
    sites.train_heads(heads, 8)
    assert sites.measure_error(heads[4]) < 0.5


@pytest.mark.parametrize("has_own_head", [True, False])
@pytest.mark.parametrize("new_ids", [0, 100], ids=["same ids", "after a restart of the others"])
def test_a_known_sender_cannot_turn_to_the_head_of_an_absent_site(has_own_head, new_ids):
    heads = make_heads(6)
    sites = make_sites(heads)
    own = heads[:1] if has_own_head else []
    sites.train_heads(heads, 2, attacks={0: (own, [])})
    sites.server = pickle.loads(pickle.dumps(sites.server))
    trained = sites.model[heads[5]]
    sites.train_heads(heads, 3, {new_ids + site: site for site in range(1, 5)}, {0: ([], [heads[5]])})
    np.testing.assert_array_equal(sites.model[heads[5]], trained)


def test_a_site_with_a_head_cannot_turn_to_an_unused_expert():
    heads = make_heads(6)
    sites = make_sites(heads)
    sites.train_heads(heads[:5], 1)
    sites.train_heads(heads[:5], 3, attacks={0: (heads[:1], heads[5:])})
    assert sites.measure_error(heads[5]) == 1


def test_a_sender_that_claims_more_heads_than_the_others_loses_theirs():
    heads = make_heads(6)
    sites = make_sites(heads)
    attacks = {0: (heads[:1], heads[5:])}
    sites.train_heads(heads, 2, attacks=attacks)
    trained = sites.model[heads[5]]
    sites.train_heads(heads[:5], 3, attacks=attacks)
    np.testing.assert_array_equal(sites.model[heads[5]], trained)


def test_f_attackers_cannot_outvote_the_owner_of_a_head():
    heads = make_heads(10)
    attacked, healthy = make_sites(heads, f=2), make_sites(heads, f=2)
    for sites, victims in (attacked, heads[9:]), (healthy, []):
        sites.train_heads(heads, 1)
        sites.train_heads(heads, 1, attacks={node: ([heads[node]], victims) for node in (0, 1)})
    assert abs(np.mean(attacked.model[heads[9]] - healthy.model[heads[9]])) < 0.002  # each would add 0.01


def test_all_that_a_newcomer_takes_moves_no_more_than_one_head():
    heads = make_heads(20)
    sites = make_sites(heads)
    models = {site: sites.train([heads[site]]) for site in range(4)}
    largest = max(np.linalg.norm(models[site][heads[site]] - sites.first[heads[site]]) for site in range(4))
    models[4] = sites.train(heads[4:])
    sites.run_round(models)
    assert 0 < np.linalg.norm([sites.model[head] - sites.first[head] for head in heads[4:]]) <= 1.5 * largest / 4


@pytest.mark.parametrize("validates", [False, True])
@pytest.mark.parametrize(
    ("pattern", "frozen", "shape"),
    [
        ("model.head{}.weight", "model.fc.weight", HEAD_SHAPE),
        ("model.head{}.weight", "model.fc1.weight", HEAD_SHAPE),
        ("model.head{}.weight", "model.head.weight", HEAD_SHAPE),
        ("model.head_{}.weight", "model.fc_1.weight", HEAD_SHAPE),
        ("model.{}.weight", "model.fc.weight", HEAD_SHAPE),
        ("model.{}.weight", "model.9.weight", (16, 32)),
        ("heads.{}.weight", "encoder.0.weight", HEAD_SHAPE),
    ],
)
def test_a_frozen_layer_beside_the_heads_keeps_its_bits(pattern, frozen, shape, validates):
    heads = make_heads(5, pattern)
    sites = Sites(dict.fromkeys(heads, HEAD_SHAPE) | {frozen: shape}, validates=validates)
    sites.train_heads(heads, 2, attacks={4: ([frozen], [])})  # it even lowers the loss
    np.testing.assert_array_equal(sites.model[frozen], sites.first[frozen])
    assert sites.measure_error(heads[0]) < 0.9


@pytest.mark.parametrize("shape", [(16, 16), (1000, 16)])
def test_the_prefix_of_a_wrapper_makes_no_frozen_layer_a_head(shape):
    heads = [f"{site}.weight" for site in ("leeds", "lyon", "graz", "turku", "oslo")]
    sites = Sites(dict.fromkeys(heads, HEAD_SHAPE) | {"fc.weight": shape})

    def wrap(model):
        return {f"model.{name}": array for name, array in model.items()}

    models = {site: wrap(sites.train([head], ["fc.weight"] if site == 4 else [])) for site, head in enumerate(heads)}
    result = sites.server.aggregate(models, start=wrap(sites.first)).value
    np.testing.assert_array_equal(result["model.fc.weight"], sites.first["fc.weight"])
    assert (result["model.leeds.weight"] != sites.first["leeds.weight"]).all()


@pytest.mark.parametrize("classes", [(4, 4, 4, 4), (2, 3, 4, 5)])
@pytest.mark.parametrize("shape", [(32, 16), (4, 32), (16,)])
def test_a_frozen_layer_without_a_name_keeps_its_bits(classes, shape):
    heads = make_heads(4)
    shapes = {"frozen": shape} | {head: (count, 16) for head, count in zip(heads, classes, strict=True)}
    sites = Sites(shapes, is_named=False)
    sites.train_heads(heads, 2, attacks={4: ([], ["frozen"])})
    np.testing.assert_array_equal(sites.model["frozen"], sites.first["frozen"])
    assert sites.measure_error(heads[0]) < 0.9


@pytest.mark.parametrize("validates", [False, True])
def test_sites_that_train_to_different_depths_have_no_own_arrays(validates):
    layers = make_heads(8, "layers.{}.weight")
    sites = make_sites(layers, validates=validates)
    for _ in range(3):
        models = {site: sites.train(layers[-depth:]) for site, depth in enumerate([5, 4, 3, 2, 1, 1, 1, 1])}
        models |= {8 + attacker: sites.train([layers[attacker], layers[-1]]) for attacker in range(2)}
        sites.run_round(models | {int(sites.random.integers(8)): None})
    assert [sites.measure_error(layer) for layer in layers[:2]] == [1, 1]


class MultiTaskNet(torch.nn.Module):
    """The last input is the number of the head."""

    def __init__(self) -> None:
        super().__init__()
        self.body = torch.nn.Linear(4, 8)
        self.heads = torch.nn.ModuleList(torch.nn.Linear(8, 2) for _ in range(5))

    def forward(self, x):
        return self.heads[int(x[0, -1])](self.body(x[:, :-1]))


def test_a_federation_learns_the_head_of_each_node():
    first = MultiTaskNet()
    changes = []
    for aggregator, f in ("auto", 1), ("mean", 0):
        nodes = []
        for site in range(5):
            x = torch.randn(32, 5, generator=torch.Generator().manual_seed(site))
            x[:, -1] = site
            nodes.append(byzflow.LearnerNode(copy.deepcopy(first), (x, (x[:, 0] > 0).long()), lr=0.1))
        byzflow.Federation(nodes, "star", aggregator, f=f, exchange="updates").train(rounds=3)
        heads = zip(nodes[0].learner.model.module.heads, first.heads, strict=True)
        changes.append([(head.weight - start.weight).norm().item() for head, start in heads])
    assert changes[0][1:] == pytest.approx(changes[1][1:], rel=0.5)
    assert min(changes[0]) > 0


UNRELATED = ["xray.fc.weight", "ct.out.weight", "mri.classifier.weight", "echo.logits.weight", "pet.last.weight"]
ALL_UNRELATED = ["xray.*", "ct.*", "mri.*", "echo.*", "pet.*"]


def read_offers(error) -> list[list[str]]:
    return [json.loads(text) for text in re.findall(r"heads=(\[.*?\])[,;]?(?: |$)", str(error.value))]


@pytest.mark.parametrize("options", [{}, {"f": 1}, {"validates": True}], ids=str)
@pytest.mark.parametrize(
    "owners", [(0, 1, 2, 3, 4), (0, 0, 1, 1, 2), (0, 0, 0, 0, 1), (0, None, None, None, None)], ids=str
)
def test_declared_heads_of_any_names_and_owners_move_as_in_the_plain_mean(owners, options):
    robust = make_sites(UNRELATED, heads=ALL_UNRELATED, **options)
    plain = make_sites(UNRELATED, aggregator="mean")
    for sites in robust, plain:
        for _ in range(8):
            trained = [[] if head is None else [UNRELATED[head]] for head in owners]
            sites.run_round(dict(enumerate(map(sites.train, trained))))
    for head in UNRELATED:
        assert robust.measure_error(head) == pytest.approx(plain.measure_error(head), abs=0.1)
    assert "unlearned arrays" not in byzflow.make_verdict(robust.server).training


def test_the_only_head_is_learned_although_the_other_sites_decay_it():
    sites = make_sites(UNRELATED[:1], heads=["xray.*"])
    for _ in range(8):
        models = {site: sites.train([]) | {UNRELATED[0]: 0.999 * sites.model[UNRELATED[0]]} for site in range(4)}
        sites.run_round(models | {4: sites.train(UNRELATED[:1])})
    assert sites.measure_error(UNRELATED[0]) < 0.6


@pytest.mark.parametrize("options", [{}, {"validates": True}], ids=str)
def test_undeclared_heads_are_refused_with_both_answers(options):
    sites = make_sites(UNRELATED, **options)
    before = sites.server.state_dict()
    with pytest.raises(SpecError, match=r"5 senders .*'xray.fc.weight'") as error:
        sites.train_heads(UNRELATED, 1)
    assert sites.server.state_dict()["tree"] == before["tree"]
    assert read_offers(error) == [ALL_UNRELATED, []]
    sites = make_sites(UNRELATED, heads=[], **options)
    sites.train_heads(UNRELATED, 3)
    assert [sites.measure_error(head) for head in UNRELATED] == [1] * 5


def test_both_answers_keep_the_inferred_families():
    heads = make_heads(5)
    sites = make_sites([*heads, *UNRELATED])
    with pytest.raises(SpecError) as error:
        sites.run_round({site: sites.train([heads[site], UNRELATED[site]]) for site in range(5)})
    assert read_offers(error) == [["heads.*", *ALL_UNRELATED], ["heads.*"]]


@pytest.mark.parametrize(("first_round", "is_refused"), [(3, True), (4, False)])
def test_only_the_first_three_rounds_are_refused(first_round, is_refused):
    sites = make_sites(UNRELATED)
    sites.train_heads([BODY] * 5, first_round - 1)
    with pytest.raises(SpecError, match="heads=") if is_refused else nullcontext():
        sites.train_heads(UNRELATED, 1)


@pytest.mark.parametrize("seed", range(12))
def test_attackers_alone_trigger_no_refusal(seed):
    """They change any arrays, also so as to hide the family of the honest sites' heads."""
    random = np.random.default_rng(seed)
    f = 1 + seed % 2
    weights, biases = make_heads(5 * f), make_heads(5 * f, "heads.{}.bias")
    sites = Sites(dict.fromkeys([*weights, *UNRELATED], HEAD_SHAPE) | dict.fromkeys(biases, (16,)))
    for _ in range(3):
        models = {site: sites.train([weights[site], biases[site]]) for site in range(f, 5 * f)}
        spared = [*random.choice(weights[f:], 2, replace=False), *random.choice(biases[f:], 2, replace=False)]
        hidden = [name for name in (*weights[f:], *biases[f:]) if name not in spared]
        sites.run_round(models | {site: sites.train([*hidden, UNRELATED[site]]) for site in range(f)})
    assert [sites.measure_error(name) for name in UNRELATED] == [1] * 5


@pytest.mark.parametrize("seed", range(4))
def test_rarely_chosen_experts_of_many_layers_need_no_argument(seed):
    random = np.random.default_rng(seed)
    shares = {
        f"layers.{layer}.experts.{expert}.weight": share
        for layer in range(6)
        for expert, share in enumerate([0.9, 0.7, 0.5, 0.1])
    }
    sites = make_sites(shares)
    for _ in range(3):
        chosen = [[name for name, share in shares.items() if random.random() < share] for _ in range(10)]
        sites.run_round(dict(enumerate(map(sites.train, chosen))))
    assert sites.measure_error(BODY) < 0.2


@pytest.mark.parametrize("heads", [[], ["heads.0.*", "heads.1.*", "heads.2.*", "heads.3.*"]], ids=str)
def test_an_array_outside_the_declared_heads_keeps_its_bits(heads):
    layers = make_heads(5)  # the last one would be inferred
    sites = make_sites(layers, heads=heads)
    sites.train_heads(layers, 4)
    np.testing.assert_array_equal(sites.model[layers[4]], sites.first[layers[4]])
    assert (sites.measure_error(layers[0]) < 1) == bool(heads)


@pytest.mark.parametrize("layers", [1, 2])
def test_an_attacker_takes_no_more_matrices_than_a_declared_head_has(layers):
    """It spends the claims of its biases on matrices, and the victims then leave."""
    matrices = [[f"heads.{site}.{layer}.weight" for layer in range(layers)] for site in range(8)]
    biases = [[name.replace("weight", "bias") for name in names] for names in matrices]
    shapes = dict.fromkeys(chain(*matrices), HEAD_SHAPE) | dict.fromkeys(chain(*biases), (16,))
    sites = Sites(shapes, heads=["heads.*"], f=1)
    attacked = [names[0] for names in matrices[1 : layers + 2]]

    def run_round(present):
        models = {site: sites.train(matrices[site] + biases[site]) for site in present}
        sites.run_round(models | {0: sites.train(attacked)})

    run_round(range(1, 8))
    trained = dict(sites.model)
    run_round(range(4, 8))
    for name in attacked:
        np.testing.assert_array_equal(sites.model[name], trained[name])


def test_a_declaration_gives_an_attacker_no_power_over_small_heads_that_many_sites_share():
    heads = make_heads(2)
    sites = Sites(dict.fromkeys(heads, (2, 2)) | {"large": (100, 100)}, heads=["heads.*"])
    for _ in range(8):
        models = {site: sites.train([heads[site % 2], "large"]) for site in range(1, 10)}
        attack = sites.train(["large"]) | {head: sites.model[head] + 20 for head in heads}
        sites.run_round(models | {0: attack})
    assert max(map(sites.measure_error, heads)) < 0.5


def test_the_only_owner_moves_a_head_no_more_than_a_usual_update_moves_the_model():
    sites = make_sites(UNRELATED[:1], heads=["xray.*"])
    models = {site: sites.train([]) for site in range(5)}
    largest = max(np.linalg.norm(model[BODY] - sites.first[BODY]) for model in models.values())
    models[4][UNRELATED[0]] = sites.first[UNRELATED[0]] + 10
    sites.run_round(models)
    assert 0 < np.linalg.norm(sites.model[UNRELATED[0]] - sites.first[UNRELATED[0]]) <= 1.5 * largest / 4


def test_a_resumed_server_follows_its_own_heads():
    heads = make_heads(5)
    sites = make_sites([*heads, *UNRELATED], heads=["heads.*"])
    for patterns, learned in (ALL_UNRELATED, UNRELATED), (["heads.*"], heads), ([], []), (None, heads):
        sites.train_heads([BODY] * 5, 3)
        state = sites.server.state_dict()
        sites.server = pickle.loads(pickle.dumps(byzflow.RobustServer(heads=patterns)))
        sites.server.load_state_dict(state)
        before = sites.model
        sites.run_round({site: sites.train([heads[site], UNRELATED[site]]) for site in range(5)})
        assert [name for name in (*heads, *UNRELATED) if (sites.model[name] != before[name]).any()] == learned


def test_the_verdict_gives_both_readings_of_an_array_that_one_sender_changes():
    heads = make_heads(3)
    sites = make_sites(heads)
    sites.train_heads([heads[index] for index in (0, 0, 1, 1, 2)], 3)
    text = str(byzflow.make_verdict(sites.server))
    assert re.search(r'node 4 to heads\.2\.\*.* frozen, .* faulty.* pass heads=\["heads\.2\.\*"\]', text)


def test_heads_match_behind_the_prefix_of_a_wrapper():
    names = [f"_orig_mod.{name}" for name in UNRELATED]
    sites = make_sites(names, heads=ALL_UNRELATED)
    sites.train_heads(names, 1)
    assert max(map(sites.measure_error, names)) < 1


def test_invalid_heads_are_refused():
    with pytest.raises(ArgumentError, match=r"heads must be a list.*'xray"):
        byzflow.RobustServer(heads="xray.*")
    with pytest.raises(SpecError, match=r"median.*remove heads"):
        byzflow.RobustServer("median", heads=["xray.*"])
    with pytest.raises(SpecError, match=r"heads: 'xrey.\*' matches no .*xray.fc.weight"):
        make_sites(UNRELATED, heads=["xrey.*"]).train_heads(UNRELATED, 1)
