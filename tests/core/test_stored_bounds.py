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
from byzflow.verdicts.suspect_history import SuspectHistory


def nest_mappings(depth):
    return {"key": nest_mappings(depth - 1)} if depth else {}


def test_mappings_are_nested_at_most_32_deep():
    assert state.decode_state(*encode_state(nest_mappings(32))) == nest_mappings(32)
    with pytest.raises(CheckpointError, match="at most 32 deep"):
        encode_state(nest_mappings(33))


@pytest.mark.parametrize("kind", [dict, ByNode])
def test_a_mapping_that_holds_itself_is_refused(kind):
    cycle = kind()
    cycle["key"] = cycle["other"] = cycle
    for outer in cycle, ByNode({1: cycle, 2: cycle}):
        with pytest.raises(CheckpointError, match="mappings within"):
            encode_state(outer)


@pytest.mark.parametrize("value", [{1: 0}, {"$tensor": "0"}, {"key": [1]}, {"key": np.array([None])}])
def test_a_value_that_would_not_be_read_back_is_refused(value):
    for outer in value, {"table": ByNode({1: value, 2: value})}:
        with pytest.raises(CheckpointError):
            encode_state(outer)


ENTRIES = [
    *(None, True, 1, 2**70, 1.0, -0.0, float("nan"), float("inf"), "text", {}, ByNode({"a": 1.5, 2: None})),
    *(torch.ones(1), torch.ones(2), torch.ones(0), torch.ones(2).bfloat16(), torch.tensor(3), torch.eye(2, 3).T),
    *(np.arange(2.0), np.arange(2, dtype=np.float32), np.array(4), np.asfortranarray(np.eye(2, 3))),
    {"score": 0.5, "rounds": 1, "direction": np.ones(3)},
    {"rounds": 2, "score": 0},
    {"note": "", "score": 1.5, "direction": np.zeros(2), "arrays": {"b": torch.ones(2), "a": torch.zeros(1)}},
    {"arrays": {"a": torch.ones(1), "b": torch.zeros(2)}},
]


@pytest.mark.parametrize("entries", [[], ENTRIES, ENTRIES[::-1], ENTRIES[-4:]], ids=["none", "all", "back", "records"])
def test_a_table_keeps_the_types_and_the_keys_of_each_entry_in_their_order(entries, tmp_path):
    table = ByNode(enumerate(entries * 3))
    save_state(tmp_path / "state", {"table": table})
    loaded = load_state(tmp_path / "state")["table"]
    assert type(loaded) is ByNode
    assert repr(loaded) == repr(table)


def test_a_table_has_as_many_tensors_for_ten_times_the_nodes():
    few, many = (encode_state({"table": ByNode(enumerate(ENTRIES * count))})[1] for count in (2, 20))
    assert len(many) == len(few)


def test_the_entries_of_a_table_share_no_memory():
    table = ByNode({node: {"a": torch.zeros(2), "b": np.zeros(2)} for node in range(3)})
    tree, tensors = encode_state({"table": table})
    for entry in table[0], state.decode_state(tree, tensors)["table"][1]:
        entry["a"] += 1
        entry["b"] += 1
    assert not any(tensor.any() for tensor in tensors.values())


@pytest.mark.parametrize("rows", [1, 2**50])
def test_a_column_of_another_length_than_its_nodes_is_refused(rows):
    tree = json.dumps({"table": {"$nodes": [1, 2], "column": {"rows": {"$tensor": "0"}}}})
    with pytest.raises(CheckpointError), state.as_checkpoint_error("the state"):
        state.decode_state(tree, {"0": torch.empty(rows, 0)})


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
            rewind.rewind_run(checkpoint, 0, taken, SuspectHistory())
    (tmp_path / "empty").mkdir()
    rewind.rewind_run(checkpoint, 0, tmp_path / "empty", SuspectHistory())
    assert load_state(tmp_path / "empty" / checkpoint.name)["discarded_rounds"] == 1


def test_a_private_run_is_not_rewound_from_a_copy_that_has_spent_less(tmp_path):
    checkpoint = save_private_run(tmp_path / "run", 1)
    save_private_run(tmp_path / "another run", 2, model=1)
    rewind.rewind_run(checkpoint, 0, tmp_path / "copy", SuspectHistory())
    save_state(tmp_path / "copy" / checkpoint.name, {"rounds": 1, "discarded_rounds": 1})
    with pytest.raises(CheckpointError, match="copy continues this run"):
        rewind.rewind_run(checkpoint, 0, tmp_path / "second copy", SuspectHistory())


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
