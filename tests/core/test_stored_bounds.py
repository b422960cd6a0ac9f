"""What a checkpoint may hold, which files are refused as one, and where a run may be rewound to."""

import json

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from byzflow.aggregation import state
from byzflow.aggregation.state import FORMAT, ByNode, encode_state, hash_tensors, load_state, save_state
from byzflow.checkpoints import rewind
from byzflow.checkpoints.run_folder import RunFolder
from byzflow.errors import CheckpointError, NewerFormat


def nest_mappings(depth):
    return {"key": nest_mappings(depth - 1)} if depth else {}


def test_mappings_are_nested_at_most_32_deep():
    assert state.decode_state(*encode_state(nest_mappings(32))) == nest_mappings(32)
    with pytest.raises(CheckpointError, match="at most 32 deep"):
        encode_state(nest_mappings(33))


def test_a_mapping_that_holds_itself_is_refused_at_once():
    cycle = {}
    cycle["key"] = cycle
    with pytest.raises(CheckpointError, match=r"^key\.\.\.: mappings within"):
        encode_state(cycle)


@pytest.mark.parametrize("value", [{1: 0}, {"$tensor": "0"}, {"key": [1]}, {"key": np.array([None])}])
def test_a_value_that_would_not_be_read_back_is_refused(value):
    with pytest.raises(CheckpointError):
        encode_state(value)


@pytest.mark.parametrize(
    ("entries", "tensors"),
    [
        ([torch.ones(1)] * 2, 2),
        ([torch.ones(1), None, torch.ones(2)], 1),
        ([torch.ones(1), torch.ones(1), torch.ones(0)], 3),
        ([torch.ones(1), torch.ones(1), torch.ones(1).double()], 3),
        ([torch.ones(1), torch.ones(1), 1], 2),
    ],
)
def test_only_a_large_table_of_plain_vectors_is_joined(entries, tensors, monkeypatch):
    monkeypatch.setattr(state, "MAX_SEPARATE_VECTORS", 2)
    encoded = encode_state({"table": ByNode(enumerate(entries))})
    assert len(encoded[1]) == tensors
    assert repr(list(state.decode_state(*encoded)["table"].values())) == repr(entries)


@pytest.mark.parametrize(
    ("meta", "error", "reason"),
    [
        ({"format": "other 1"}, CheckpointError, "its format is"),
        ({"format": "byzflow checkpoint x"}, CheckpointError, "its format is"),
        ({"tree": None}, CheckpointError, "its format is"),
        ({"format": "byzflow checkpoint 999"}, NewerFormat, "999"),
        ({"sha256": "0"}, CheckpointError, "digest"),
        ({"tree": "[]", "sha256": hash_tensors({}, "[]")}, CheckpointError, "expected a mapping"),
    ],
)
def test_another_file_is_no_checkpoint(meta, error, reason, tmp_path):
    valid = {"format": FORMAT, "tree": "{}", "sha256": hash_tensors({}, "{}")}
    save_file({}, tmp_path / "valid", valid)
    assert load_state(tmp_path / "valid") == {}
    save_file({}, tmp_path / "other", {key: value for key, value in (valid | meta).items() if value is not None})
    with pytest.raises(error, match=reason):
        load_state(tmp_path / "other")


def save_private_run(folder, rounds, model=0):
    checkpoint = folder / "run.safetensors"
    for number in range(rounds + 1):
        state = {"rounds": number, "discarded_rounds": 0, "accountant": json.dumps({}), "model": model}
        RunFolder(checkpoint, pytest.fail, keeps_rounds=True).save(state)
    return checkpoint


def test_a_run_is_rewound_only_into_a_new_or_empty_folder(tmp_path):
    checkpoint = save_private_run(tmp_path / "run", 1)
    for taken in (checkpoint, checkpoint.parent):
        with pytest.raises(CheckpointError, match="exists already"):
            rewind.rewind_run(checkpoint, 0, taken)
    (tmp_path / "empty").mkdir()
    rewind.rewind_run(checkpoint, 0, tmp_path / "empty")
    assert load_state(tmp_path / "empty" / checkpoint.name)["discarded_rounds"] == 1


def test_a_private_run_is_not_rewound_from_a_copy_that_has_spent_less(tmp_path):
    checkpoint = save_private_run(tmp_path / "run", 1)
    save_private_run(tmp_path / "another run", 2, model=1)
    rewind.rewind_run(checkpoint, 0, tmp_path / "copy")
    save_state(tmp_path / "copy" / checkpoint.name, {"rounds": 1, "discarded_rounds": 1})
    with pytest.raises(CheckpointError, match="copy continues this run"):
        rewind.rewind_run(checkpoint, 0, tmp_path / "second copy")


def note_time(time):
    return {"notes": {"time": time}}


def count_releases(*counts):
    return {"accountant": json.dumps({"compositions": [{"count": count} for count in counts]})}


@pytest.mark.parametrize(
    ("other", "own", "has_trained_more"),
    [
        ({"rounds": 2, "discarded_rounds": 2}, {"rounds": 3, "discarded_rounds": 0}, True),
        ({"rounds": 2, "discarded_rounds": 1}, {"rounds": 3, "discarded_rounds": 0}, False),
        (count_releases(2, 2) | {"discarded_rounds": 0}, count_releases(3), True),
        (count_releases(2, 1), count_releases(3) | {"discarded_rounds": 0}, False),
        (note_time("2"), note_time("1"), True),
        (note_time("1"), note_time("1"), False),
        (note_time("2"), note_time("1") | {"abandoned": {}}, False),
        ({}, note_time("1"), True),
        (note_time("1"), {}, False),
    ],
)
def test_spent_privacy_is_compared_by_rounds_then_releases_then_time(other, own, has_trained_more):
    assert rewind._has_trained_more(other, own) == has_trained_more
