"""Prototypes of which each client sends a few."""

import pickle

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from byzflow import make_verdict
from byzflow.errors import SpecError
from byzflow_flower import LocalGrid, Robust
from tests.flower.federation import to_numpy, to_record

SITES = 6
PROTOTYPES = {f"class{label}": np.random.default_rng(label).normal(size=32).astype("f4") for label in range(SITES + 1)}


def run_rounds(make_arrays, rounds=1, **options):
    """`make_arrays` gets a site, the round and the model. Return the last model and the strategy."""
    app = ClientApp()

    @app.train()
    def _(message, context):
        site = context.node_id - 1
        arrays = make_arrays(site, message.content["config"]["server-round"], to_numpy(message.content["arrays"]))
        content = {"arrays": to_record(arrays), "metrics": MetricRecord({"num-examples": 10 * 3**site})}
        return Message(RecordDict(content), reply_to=message)

    robust = Robust(FedAvg(fraction_evaluate=0.0), **options)
    start = to_record({name: np.zeros_like(array) for name, array in PROTOTYPES.items()})
    return to_numpy(robust.start(LocalGrid(dict.fromkeys(range(1, SITES + 1), app)), start, rounds).arrays), robust


def send_prototype(site, number, model):
    return {f"class{site}": PROTOTYPES[f"class{site}"]}


@pytest.mark.parametrize("options", [{}, {"f": 1}, {"trusted_nodes": [1]}, {"examples_cap": 100}], ids=str)
def test_a_prototype_becomes_the_mean_of_its_senders(options, caplog):
    model, robust = run_rounds(send_prototype, 3, **options)
    for label in range(SITES):
        np.testing.assert_allclose(model[f"class{label}"], PROTOTYPES[f"class{label}"], atol=1e-5)
    assert not robust.audit[1].votes
    assert "does not learn" not in caplog.text


def test_validation_data_learn_prototypes():
    def compute_loss(record):
        return float(sum(np.square(array - PROTOTYPES[name]).sum() for name, array in to_numpy(record).items()))

    model, _ = run_rounds(send_prototype, 2, server_loss=compute_loss)
    assert all(model[f"class{label}"] @ PROTOTYPES[f"class{label}"] > 0 for label in range(SITES))


def test_a_client_cannot_block_prototypes_by_sending_them_unchanged():
    model, _ = run_rounds(lambda site, number, model: send_prototype(site, number, model) if site else model, f=1)
    for label in range(1, SITES):
        np.testing.assert_allclose(model[f"class{label}"], PROTOTYPES[f"class{label}"], atol=1e-5)


def test_a_known_client_cannot_turn_to_other_prototypes():
    def make_arrays(site, number, model):
        if site == 0 and number > 1:
            return {name: model[name] + 0.5 for name in ("class1", f"class{SITES}")}
        return send_prototype(site, number, model)

    model, _ = run_rounds(make_arrays, 3, f=1)
    np.testing.assert_allclose(model["class1"], PROTOTYPES["class1"], atol=1e-5)
    assert not model[f"class{SITES}"].any()


HEADS = ["xray.fc.w", "ct.out.w", "mri.top.w", "echo.logits.w", "pet.last.w", "skin.cls.w"]
PATTERNS = ["xray.*", "ct.*", "mri.*", "echo.*", "pet.*", "skin.*"]


def train_heads(robust, owners, is_partial):
    """Each site moves the body, and an owner its head, halfway to 1. Return the mean of each array."""
    app = ClientApp()

    @app.train()
    def _(message, context):
        site = context.node_id - 1
        model = to_numpy(message.content["arrays"])
        trained = {name: (model[name] + 1) / 2 for name in ["body.w", HEADS[site]][: 1 + (site < owners)]}
        arrays = to_record(trained if is_partial else model | trained)
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

    start = to_record({name: np.full(8, 0.5, "f4") for name in ("body.w", *HEADS)})
    result = robust.start(LocalGrid(dict.fromkeys(range(1, SITES + 1), app)), start, 3)
    return {name: array.mean() for name, array in to_numpy(result.arrays).items()}


@pytest.mark.parametrize("is_partial", [False, True])
@pytest.mark.parametrize("owners", [1, SITES])
def test_heads_from_a_run_config_survive_a_pickle_and_are_learned(owners, is_partial):
    robust = Robust.from_run_config(FedAvg(fraction_evaluate=0.0), {"robust-heads": ", ".join(PATTERNS)})
    model = train_heads(pickle.loads(pickle.dumps(robust)), owners, is_partial)
    assert [name for name in HEADS if model[name] > 0.6] == HEADS[:owners]


@pytest.mark.parametrize("is_partial", [False, True])
def test_undeclared_heads_are_refused(is_partial):
    with pytest.raises(SpecError, match=r'heads=\["xray.\*", "ct.\*", .*"skin.\*"\] to Robust.*heads=\[\]'):
        train_heads(Robust(FedAvg(fraction_evaluate=0.0)), SITES, is_partial)
    robust = Robust.from_run_config(FedAvg(fraction_evaluate=0.0), {"robust-heads": "none"})
    assert train_heads(robust, SITES, is_partial)[HEADS[0]] == 0.5


@pytest.mark.parametrize("is_partial", [False, True])
def test_the_verdict_offers_heads_for_a_single_owner(is_partial):
    robust = Robust(FedAvg(fraction_evaluate=0.0), node_names={1: "Leeds"})
    train_heads(robust, 1, is_partial)
    assert "Leeds to xray.*" in make_verdict(robust).training["unlearned arrays"]


def test_a_misspelt_pattern_is_refused_before_any_training():
    with pytest.raises(SpecError, match="heads: 'xrey"):
        train_heads(Robust(FedAvg(fraction_evaluate=0.0), heads=["xrey.*"]), None, False)  # each client would fail
