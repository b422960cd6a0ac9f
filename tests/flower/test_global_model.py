"""The folder of a run has a model that may be shared, and the audit identifies that file."""

import errno
import hashlib
import json

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAdam, FedAvg
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

import byzflow
from byzflow.checkpoints.rewind import rewind_run
from byzflow.learning import load_model
from byzflow.verdicts.suspect_history import SuspectHistory
from byzflow_flower import Robust
from byzflow_flower.audit import trail
from tests.flower.federation import (
    BATCH_NORM,
    make_grid,
    make_grid_from_update,
    make_initial_model,
    run_strategy,
    to_numpy,
)
from tests.flower.unreliable_grids import train_until_interrupted

MODEL_FILE = "global_model.safetensors"


class OwnLoop(FedAvg):
    def start(self, grid, initial_arrays, num_rounds):
        return super().start(grid, initial_arrays, num_rounds)


def assert_holds_only(file, arrays):
    expected = to_numpy(arrays)
    saved = load_file(file)
    assert saved.keys() == expected.keys()
    for name, values in expected.items():
        np.testing.assert_array_equal(saved[name], values, strict=True)
    with safe_open(file, "np") as content:
        assert content.metadata() is None


def read_lines(audit):
    return [json.loads(line) for line in audit.read_text().splitlines()]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("kind", [FedAvg, FedAdam, OwnLoop])
@pytest.mark.parametrize("fraction_evaluate", [1.0, 0.0])
def test_the_audit_ends_with_the_digest_of_the_plain_model(kind, fraction_evaluate, tmp_path):
    audit, file = tmp_path / "audit.jsonl", tmp_path / MODEL_FILE
    model = make_initial_model(**BATCH_NORM, transposed=np.arange(6.0).reshape(2, 3).T)
    digests = {}
    for rounds in (2, 3, 3):
        strategy = Robust(kind(fraction_evaluate=fraction_evaluate), checkpoint=tmp_path, audit_file=audit)
        assert_holds_only(file, run_strategy(strategy, make_grid(3), rounds, model).arrays)
        digests[rounds] = hashlib.sha256(file.read_bytes()).hexdigest()
        basis = read_lines(audit)[-1]["basis"]
        assert (basis["model_sha256"], basis["byzflow_version"]) == (digests[rounds], byzflow.__version__)
        file.unlink()  # a finished run writes it again
    training = [line for line in read_lines(audit) if line["step"] == "train"]
    assert [line["basis"].get("model_sha256") for line in training] == [None, digests[2], digests[3]]


def test_an_interrupted_run_has_its_latest_model_and_no_digest(tmp_path):
    audit = tmp_path / "audit.jsonl"
    train_until_interrupted(Robust(FedAvg(), checkpoint=tmp_path, audit_file=audit), at=3)
    assert_holds_only(tmp_path / MODEL_FILE, run_strategy(Robust(FedAvg()), make_grid(), 2).arrays)
    assert "model_sha256" not in audit.read_text()
    run_strategy(Robust(FedAvg(), checkpoint=tmp_path), make_grid(), 3)
    assert [file.name for file in tmp_path.glob("global_model*")] == [MODEL_FILE]


def test_a_kill_between_the_checkpoint_and_the_model_leaves_no_second_model(tmp_path):
    run_strategy(Robust(FedAvg(), checkpoint=tmp_path), make_grid(3), 1)
    earlier = (tmp_path / MODEL_FILE).read_bytes()
    run_strategy(Robust(FedAvg(), checkpoint=tmp_path), make_grid(3), 2)
    (tmp_path / MODEL_FILE).write_bytes(earlier)
    result = run_strategy(Robust(FedAvg(), checkpoint=tmp_path), make_grid(3), 2)
    assert_holds_only(tmp_path / MODEL_FILE, result.arrays)
    assert [file.name for file in tmp_path.glob("global_model*")] == [MODEL_FILE]


def test_another_model_of_that_name_is_kept(tmp_path):
    save_file({"own": np.ones(2)}, tmp_path / MODEL_FILE)
    result = run_strategy(Robust(FedAvg(), checkpoint=tmp_path), make_grid(3), 2)
    assert_holds_only(tmp_path / MODEL_FILE, result.arrays)
    assert [load_file(file).keys() for file in tmp_path.glob("global_model-*")] == [{"own"}]


def test_a_rewound_folder_has_the_model_of_its_round(tmp_path):
    run_strategy(Robust(FedAvg(), checkpoint=tmp_path / "run", keep_checkpoints=True), make_grid(3), 2)
    rewind_run(tmp_path / "run" / "flower.safetensors", 1, tmp_path / "back", SuspectHistory())
    assert_holds_only(tmp_path / "back" / MODEL_FILE, run_strategy(Robust(FedAvg()), make_grid(3), 1).arrays)


def test_load_model_reads_a_list_of_arrays_in_its_order(tmp_path):
    module = torch.nn.Sequential(*(torch.nn.Linear(2, 2) for _ in range(6)))
    arrays = ArrayRecord([values.numpy() for values in module.state_dict().values()])
    grid = make_grid_from_update(lambda sent, _: {name: values + 1 for name, values in sent.items()}, 3)
    result = run_strategy(Robust(FedAvg(fraction_evaluate=0.0), checkpoint=tmp_path), grid, 1, arrays)
    loaded = load_model(tmp_path / MODEL_FILE, module).module.state_dict().values()
    np.testing.assert_equal([values.numpy() for values in loaded], result.arrays.to_numpy_ndarrays())


@pytest.mark.parametrize("full_rounds", [{2, 3}, {3, 4}])
@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_the_audit_gets_the_rounds_that_a_full_disk_has_refused(full_rounds, has_checkpoint, tmp_path, monkeypatch):
    audit, append_lines, finished = tmp_path / "audit.jsonl", trail.append_lines, []

    def append_unless_full(path, lines):
        if len(finished) in full_rounds:
            raise OSError(errno.ENOSPC, "No space left on device")
        append_lines(path, lines)

    monkeypatch.setattr(trail, "append_lines", append_unless_full)
    strategy = Robust(FedAvg(), audit_file=audit, checkpoint=tmp_path if has_checkpoint else None)
    strategy.start(make_grid(3), make_initial_model(), 4, evaluate_fn=lambda number, _: finished.append(number))
    steps = [(line["round"], line["step"]) for line in read_lines(audit)]
    assert steps == [(number, step) for number in range(1, 5) for step in ("train", "evaluate")]
