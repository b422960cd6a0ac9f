"""The server's rules equal their references in each round, and no threshold can change unnoticed."""

import sys
from importlib import import_module

import numpy as np
import pytest

import byzflow
from byzflow.registry.auto import ADVISED
from byzflow_aggregators.auto.vetted_mean import VettedMean
from tests.reference.auto import (
    AutoReferenceWithoutF,
    AutoReferenceWithoutValidation,
    AutoReferenceWithValidation,
    SampledAutoReference,
)
from tests.reference.screened import ScreenedMeanReference
from tests.reference.trainings import (
    LinearFederation,
    NewDataScenario,
    RampScenario,
    TrainingSetup,
    assert_rounds_match_reference,
)
from tests.reference.vetted import VettedMeanReference

RULES = {
    "screened": ("screened_mean(readmission=0.5)", ScreenedMeanReference, False),
    "vetted": ("vetted_mean", VettedMeanReference, True),
    "auto": (ADVISED["fixed f"], AutoReferenceWithoutValidation, False),
    "auto, validated": ("auto", AutoReferenceWithValidation, True),
    "auto, without f": (ADVISED["minority"], AutoReferenceWithoutF, True),
}
COMMON_TRAININGS = [
    TrainingSetup("labels"),
    TrainingSetup("sign", has_sizes=True, dropout=0.3),
    TrainingSetup("scale", has_trust=True),
    TrainingSetup("scale", trusted_norm=0.7, has_sizes=True, max_work=2.0),
    TrainingSetup("spike", features=300, rounds=12),
    TrainingSetup("push", n=9, f=4, dropout=0.1),
    TrainingSetup("push", n=24, f=10, rounds=8),
    TrainingSetup("push", n=130, f=20, rounds=3),
    TrainingSetup("sign", lr=1e-5, rounds=8),
    TrainingSetup("labels", n=3, f=1, rounds=10),
    TrainingSetup("push", n=4, f=1, rounds=10),
]
# The smallest rounds with a group test, a group of more than f, and one of more than half of the clients.
GROUP_TRAININGS = [
    RampScenario(0.001, faulty=faulty, n=n, is_group=True, rounds=4)
    for faulty, n in [(2, 5), (2, 6), (3, 6), (4, 11), (4, 7)]
]
NEW_DATA_TRAININGS = [
    NewDataScenario(lapse=7),
    NewDataScenario(usual_gain=0.0087, growth=2.0, rounds=14),
    NewDataScenario(usual_gain=0.0105, growth=2.5, new_sites=2, rounds=12),
    NewDataScenario(new_sites=2, absent=1, sizes={client: 100 * 1.3**client for client in range(7)}),
    NewDataScenario(new_sites=2, floor=2.0, trusted={6: 0.004}),
]
# In each of these, a threshold decides that the common trainings do not reach.
TRAININGS_BY_RULE = {
    "screened": [
        TrainingSetup("sign", n=130, f=40, alpha=0.3, rounds=4),
        TrainingSetup("spike", n=5, f=1, lr=8.0, rounds=16, seed=7),
        TrainingSetup("sign", n=5, f=1, rounds=16, features=8, batch_size=400, has_other_objective=True),
    ],
    "auto": [TrainingSetup("push", n=9, alpha=100.0, lr=0.05, has_sizes=True)],
    "auto, validated": [
        *GROUP_TRAININGS,
        TrainingSetup("labels", n=5, f=1, lr=0.05, rounds=20, separation=0.4, seed=1),
        TrainingSetup("labels", n=5, f=1, alpha=0.1, lr=0.1, rounds=16, batch_size=400, seed=9),
    ],
    "auto, without f": [
        *GROUP_TRAININGS,
        *NEW_DATA_TRAININGS,
        TrainingSetup(n=5, lr=0.003, max_work=18.0),
        TrainingSetup(n=5, lr=0.001, max_work=40.0, rounds=6),
        TrainingSetup("sign", f=3, lr=0.1, max_work=5.0, dropout=0.5, keeps_majority=False),
        TrainingSetup(f=3, lr=2.0, dropout=0.6, keeps_majority=False, seed=1),
    ],
    "vetted": [
        *GROUP_TRAININGS,
        TrainingSetup("scale", n=7, f=2, lr=0.5, rounds=20),
        RampScenario(1.0, noise=0.5, n=30, f=10, rounds=3),
        RampScenario(1.0, faulty=6, n=15, f=7, rounds=3),
        RampScenario(1.0, noise=0.5),
        RampScenario(0.03),
        RampScenario(10.0, curvature=2.2, rounds=12),
        TrainingSetup("sign", n=5, f=1, alpha=100.0, lr=1.0, rounds=10, batch_size=64),
        TrainingSetup("sign", n=5, f=1, alpha=100.0, lr=1.1, rounds=10, batch_size=64),
        TrainingSetup("sign", n=5, f=1, lr=0.02, rounds=10),
        TrainingSetup("labels", f=1, alpha=0.3, lr=0.3, rounds=12, batch_size=400, separation=0.4),
        RampScenario(0.3, curvature=0.03),
        RampScenario(2.0, curvature=4.0),
        RampScenario(-0.04, curvature=0.1, faulty=2, is_group=True),
        TrainingSetup(n=9, f=4, alpha=0.1, lr=0.2, rounds=14, batch_size=400, separation=3.0, seed=1),
        TrainingSetup(alpha=0.1, lr=0.2, rounds=14, features=4, batch_size=400, separation=3.0),
        TrainingSetup(lr=1.0, rounds=10, batch_size=400, start=1.0, has_other_objective=True),
    ],
}
CASES = [(rule, training) for rule in RULES for training in COMMON_TRAININGS + TRAININGS_BY_RULE[rule]]
# Short trainings that together take the branches of the rules.
QUICK_CASES = [
    ("auto", TrainingSetup("push", n=9, f=4, alpha=100.0, lr=0.05, has_sizes=True, dropout=0.3, rounds=12)),
    ("auto", TrainingSetup("sign", alpha=100.0, lr=0.1, batch_size=64, dropout=0.3)),
    ("auto", TrainingSetup("scale", has_trust=True, has_sizes=True, rounds=10)),
    ("auto", TrainingSetup("scale", trusted_norm=0.7, has_sizes=True, max_work=2.0, rounds=6)),
    ("auto", TrainingSetup("spike", features=300, rounds=8)),
    ("auto", TrainingSetup("push", n=110, f=20, rounds=2)),
    ("auto, validated", TrainingSetup("labels", n=5, f=1, lr=0.05, rounds=20, separation=0.4, seed=1)),
    ("auto, validated", TrainingSetup("sign", has_sizes=True, dropout=0.3, rounds=12)),
    ("auto, validated", TrainingSetup("scale", has_trust=True, rounds=10)),
    ("auto, validated", TrainingSetup("push", n=24, f=10, rounds=4)),
    *(("auto, validated", training) for training in GROUP_TRAININGS),
    ("auto, without f", TrainingSetup(n=5, lr=0.001, max_work=40.0, rounds=6)),
    ("auto, without f", TrainingSetup(n=5, lr=0.003, max_work=18.0, has_sizes=True, dropout=0.3, rounds=6)),
    ("auto, without f", TrainingSetup("sign", f=3, lr=0.1, max_work=5.0, dropout=0.5, keeps_majority=False)),
    ("auto, without f", TrainingSetup(f=3, lr=2.0, dropout=0.6, keeps_majority=False, seed=1, rounds=12)),
    ("vetted", RampScenario(1.0, curvature=2.0, noise=0.1, faulty=9, n=24, f=11, rounds=2)),
    ("vetted", RampScenario(1.0, faulty=2, rounds=4)),
    ("vetted", RampScenario(10.0, curvature=2.2, rounds=12)),
    ("vetted", RampScenario(-0.04, curvature=0.1, faulty=2, is_group=True, rounds=8)),
    ("vetted", TrainingSetup(lr=1.0, rounds=10, batch_size=400, start=1.0, has_other_objective=True)),
]
MODULES = {
    "screened": ("notation", "updates", "directions", "outliers"),
    "vetted": ("validation", "effects", "exclude", "group", "evidence"),
    "auto": ("drift",),
    "auto, without f": ("stretch", "restore"),
}
COLUMN_INDICES = {"SCORE", "EXCLUDED_ROUNDS", "IS_STRONG", "CAUSE", "AGREEMENT", "UNUSED", "COLUMNS"}
NOT_VARIED = {"TINY", "MAX_CHANGE", "MIN_SCORE", "REPORT_DECAY", *COLUMN_INDICES}  # the first two stand for 0 and Inf


def list_thresholds():
    """Each is varied with the first rule that uses it."""
    thresholds = {
        ("SAMPLE_COORDINATES", 1024): "screened",
        ("MIN_TELLING_SIZE_RATIO", 1.5): "screened",
        ("READMISSION", 0.5): "vetted",
        ("PROGRESS_ROUNDS", 10): "auto, validated",
        ("LONG_HARM_SCORE", 0.75): "auto, validated",  # it decides only with `min_progress`
    }
    for rule, modules in MODULES.items():
        for module in modules:
            for name, value in vars(import_module(f"byzflow_aggregators.auto.steps.{module}")).items():
                if name.isupper() and isinstance(value, int | float) and name not in NOT_VARIED:
                    thresholds.setdefault((name, value), rule)
    return [(rule, name, value) for (name, value), rule in thresholds.items()]


def assert_rule_matches_reference(rule, training):
    spec, reference, validates = RULES[rule]
    return assert_rounds_match_reference(spec, reference, training, validates)


@pytest.mark.parametrize(("rule", "training"), QUICK_CASES)
def test_each_branch_equals_the_reference(rule, training):
    assert_rule_matches_reference(rule, training)


@pytest.mark.parametrize("training", [NEW_DATA_TRAININGS[0], *NEW_DATA_TRAININGS[3:]])
def test_restored_shares_equal_the_reference(training):
    assert assert_rule_matches_reference("auto, without f", training).restorations


def test_restored_shares_equal_the_reference_in_sampled_rounds():
    sites = NewDataScenario(n=9, new_sites=2, trusted={8: 0.02}, sizes=dict.fromkeys(range(9), 1))
    options = {"sizes": sites.sizes, "trusted_nodes": sites.trusted}
    server = byzflow.RobustServer(server_loss=lambda arrays: sites.compute_loss(np.concatenate(arrays)), **options)
    reference = SampledAutoReference(3, *options.values())
    for round in range(sites.rounds):
        updates = sites.collect_updates(round)
        updates = {client: updates[client] for client in np.random.default_rng(round).permutation(9)[:7].tolist()}
        expected = reference.aggregate(updates, sites.compute_loss)
        assert np.allclose(np.concatenate(server.aggregate(updates, start=0).value), expected.step, 0, 1e-9), round
    assert reference.restorations


@pytest.mark.sweep(quick=0, ci=40)
@pytest.mark.parametrize(("rule", "training"), CASES)
def test_each_round_equals_the_reference(rule, training):
    assert_rule_matches_reference(rule, training)


@pytest.mark.sweep(quick=1, ci=2)
@pytest.mark.parametrize(
    ("training", "sample"),
    [
        (TrainingSetup("sign", n=10, f=4, rounds=40), 5),
        (TrainingSetup("scale", n=10, f=4, rounds=40, has_sizes=True), 3),
        (TrainingSetup("scale", n=9, f=4, lr=2.0, has_trust=True), 4),
        (TrainingSetup("scale", n=9, f=4, lr=2.0, trusted_norm=2.0), 4),
        (TrainingSetup("scale", n=61, f=30, lr=30.0, rounds=10), 23),
    ],
)
def test_each_sampled_round_equals_the_reference(training, sample):
    federation = LinearFederation(training)
    options = {"sizes": federation.sizes, "trusted_nodes": federation.trusted}
    server = byzflow.RobustServer(server_loss=lambda arrays: federation.compute_loss(np.concatenate(arrays)), **options)
    reference = SampledAutoReference((sample - 1) // 2, *options.values())
    replaced = 0
    for round in range(training.rounds):
        updates = federation.collect_updates(round)
        updates = {client: updates[client] for client in federation.random.permutation(training.n)[:sample].tolist()}
        expected = reference.aggregate(updates, federation.compute_loss)
        assert np.allclose(np.concatenate(server.aggregate(updates, start=0).value), expected.step, 0, 1e-8), round
        assert server._receiver.view().is_outvoted == reference.is_outvoted, round
        effects = {client: float(entry or 0) for client, entry in server._receiver.effects.items()}
        assert effects == pytest.approx(reference.own_effects, abs=1e-4), round
        replaced += reference.is_replaced
        federation.model = federation.model + expected.step
    assert replaced


@pytest.mark.slow
@pytest.mark.weekly
@pytest.mark.parametrize("factor", [0.75, 1.25])
@pytest.mark.parametrize(("rule", "name", "value"), list_thresholds())
def test_a_threshold_that_changes_by_a_quarter_is_noticed(rule, name, value, factor, monkeypatch):
    changed = round(factor * value) if isinstance(value, int) else factor * value
    for path, module in list(sys.modules.items()):
        is_of_rule = path.startswith(("byzflow_aggregators.", "byzflow.aggregation.arrays.coordinate_sample"))
        if is_of_rule and vars(module).get(name) == value:
            monkeypatch.setattr(module, name, changed)
    if name == "MAX_MEASURED":  # it is also a default argument
        monkeypatch.setitem(VettedMean.weights.__kwdefaults__, "max_validated", changed)
    with pytest.raises(AssertionError):
        [assert_rule_matches_reference(rule, training) for training in TRAININGS_BY_RULE[rule] + COMMON_TRAININGS]
