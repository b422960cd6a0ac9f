"""A resumed `RobustServer` gives the verdict of an uninterrupted one."""

import io
import pickle

import numpy as np
import pytest
import torch

import byzflow
from byzflow.aggregation.state import load_state, save_state
from byzflow.errors import CheckpointError
from byzflow.verdicts import round_log

SENDERS = ("Ash", "Birch", "Cedar", 3, 4, 5, 6)
FAULTS = {
    "NaN": lambda update: np.full_like(update, np.nan),
    "reversed": lambda update: -5 * update,
    "missing": lambda update: None,
}


def run_rounds(server, rounds, fault="NaN", faulty_rounds=range(6)):
    for number in rounds:
        updates = dict(zip(SENDERS, np.random.default_rng(number).normal(1, 1, (len(SENDERS), 60)), strict=True))
        if number in faulty_rounds:
            updates["Cedar"] = FAULTS[fault](updates["Cedar"])
        server.aggregate(updates, start=0)
    return server


def load(state, **options):
    server = byzflow.RobustServer(**options)
    server.load_state_dict(state)
    return server


def copy_by_torch(server, folder):
    file = io.BytesIO()
    torch.save(server.state_dict(), file)
    return load(torch.load(io.BytesIO(file.getvalue()), weights_only=True))


def copy_by_checkpoint(server, folder):
    save_state(folder / "state", server.state_dict())
    return load(load_state(folder / "state"))


def copy_by_pickle(server, folder):
    return pickle.loads(pickle.dumps(server))


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("copy", [copy_by_torch, copy_by_checkpoint, copy_by_pickle])
@pytest.mark.parametrize("fault", FAULTS)
def test_the_verdict_is_that_of_an_uninterrupted_run(fault, copy, tmp_path):
    server = byzflow.RobustServer()
    for rounds in range(4), range(4, 7), range(7, 10):
        server = copy(run_rounds(server, rounds, fault), tmp_path)
    expected = byzflow.make_verdict(run_rounds(byzflow.RobustServer(), range(10), fault))
    assert "Cedar" in str(expected)
    assert byzflow.make_verdict(server).as_dict() == expected.as_dict()


@pytest.mark.medium
@pytest.mark.parametrize("copy", [copy_by_torch, copy_by_pickle])
def test_a_long_run_keeps_its_findings_in_a_bounded_state(copy, tmp_path, monkeypatch):
    monkeypatch.setattr(round_log, "MAX_STORED_ENTRIES", 20 * (round_log.ENTRIES_PER_ROUND + len(SENDERS)))
    server = byzflow.RobustServer()
    sizes = []
    for first in 0, 30, 60:
        server = copy(run_rounds(server, range(first, first + 30), faulty_rounds=range(5, 11)), tmp_path)
        sizes.append(len(pickle.dumps(server)))
    assert sizes[-1] < 1.1 * sizes[0]
    text = str(byzflow.make_verdict(server))
    assert "rounds 1 to 90" in text
    assert "omit 70 earlier rounds" in text
    assert "rejected: Cedar: 'update' holds NaN or Inf (6 rounds)" in text


def test_an_audit_file_restores_the_rounds_that_the_state_lacks(tmp_path, monkeypatch):
    monkeypatch.setattr(round_log, "MAX_STORED_ENTRIES", 50)
    server = run_rounds(byzflow.RobustServer(audit_file=tmp_path / "audit.jsonl"), range(8))
    resumed = load(server.state_dict(), audit_file=tmp_path / "audit.jsonl")
    assert str(byzflow.make_verdict(resumed)) == str(byzflow.make_verdict(server))


def test_damaged_evidence_is_refused():
    state = run_rounds(byzflow.RobustServer(), range(1)).state_dict()
    (evidence,) = (tensor for tensor in state["tensors"].values() if tensor.dtype == torch.uint8)
    evidence.zero_()
    with pytest.raises(CheckpointError, match="evidence"):
        load(state)
