"""`Robust(contributions=True)`: sums across a resume and a rollback, the cleaned folder, and refusals."""

import copy
import logging
import pickle
import re

import numpy as np
import pytest
import torch
from flwr.server import strategy as older
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAdam, FedAvg, FedAvgM
from safetensors.numpy import load_file

from byzflow import contributions
from byzflow.aggregation import contributions as sums_module
from byzflow.aggregation import state
from byzflow.checkpoints.run_folder import FLOWER_FILE, list_kept_rounds
from byzflow.contributions import load_contributions, remove_from_checkpoint
from byzflow.errors import ArgumentError, CheckpointError, FederationError, SpecError
from byzflow_flower import LocalGrid, Robust, legacy
from tests.flower.commands import invoke_cli
from tests.flower.federation import (
    BATCH_NORM,
    make_client,
    make_grid,
    make_grid_from_update,
    make_initial_model,
    run_strategy,
    to_numpy,
    to_record,
)
from tests.flower.older_api import run_fit_rounds

pytestmark = pytest.mark.medium


def train(rounds, grid=None, strategy=None, **options):
    robust = Robust(strategy or FedAvg(fraction_evaluate=0.0), **{"contributions": True} | options)
    return robust, to_numpy(run_strategy(robust, grid or make_grid(), rounds, make_initial_model(**BATCH_NORM)).arrays)


def read_sums(contributions):
    return contributions._sums.by_client


def assert_sums_add_up(contributions, model):
    sums = contributions._sums
    net = np.concatenate([model[name].ravel() for name in sums.shapes]) - sums.start
    np.testing.assert_allclose(sum(sums.by_client.values()), net, atol=1e-5)


def test_a_resume_and_a_rollback_have_the_sums_of_an_undisturbed_run(tmp_path):
    options = {"checkpoint": tmp_path / "run", "keep_checkpoints": True}
    train(2, **options)
    resumed, model = train(4, **options)
    np.testing.assert_equal(read_sums(resumed.contributions), read_sums(train(4)[0].contributions))
    stored = load_contributions(tmp_path / "run")
    np.testing.assert_equal(read_sums(stored), read_sums(resumed.contributions))
    assert list(stored._sums.shapes) == ["layer.weight", "layer.bias"]
    assert_sums_add_up(stored, model)
    np.testing.assert_equal(load_file(tmp_path / "run" / "global_model.safetensors"), model)
    for number in (0, 3):
        invoke_cli("rewind", str(tmp_path / "run"), "--round", str(number))
        rewound, _ = train(4, checkpoint=tmp_path / f"run-from-{number}")
        np.testing.assert_equal(read_sums(rewound.contributions), read_sums(stored))


@pytest.mark.parametrize("aggregator", ["auto", "arc | caf"])
def test_partial_models_and_own_heads_add_up(aggregator):
    def update(model, place):
        names = ["body", f"heads.{place}", *(["deep"] if place > 1 else [])]
        return {name: model[name] + np.float32(1 + 0.3 * np.random.randn(20)) for name in names}

    names = ["body", "deep", *(f"heads.{place}" for place in range(7))]
    robust = Robust(FedAvg(fraction_evaluate=0.0), aggregator, f=1, tied={}, contributions=True)
    first = to_record({name: np.zeros(20, np.float32) for name in names})
    model = to_numpy(run_strategy(robust, make_grid_from_update(update, 7), 3, first).arrays)
    assert_sums_add_up(robust.contributions, model)
    assert set(robust.contributions._sums.shapes) >= {name for name in names if model[name].any()}
    cleaned = robust.contributions.remove(model, [1])
    changed = [name for name in names if not np.array_equal(cleaned[name], model[name])]
    assert changed == ["body", "heads.1"] or (aggregator != "auto" and changed == ["body"])


def test_a_tied_array_follows_its_twin():
    robust = Robust(FedAvg(fraction_evaluate=0.0), tied={"head": "embed"}, contributions=True)
    grid = make_grid_from_update(lambda model, _: {"embed": model["embed"] + 1})
    model = run_strategy(robust, grid, 1, to_record({"embed": np.zeros(3), "head": np.zeros(3)})).arrays
    cleaned = robust.contributions.remove(model, [0])
    assert type(cleaned) is type(model)
    np.testing.assert_allclose(cleaned.to_numpy_ndarrays(), np.full((2, 3), 0.6), atol=1e-6)


def test_a_sum_follows_its_name_to_a_new_id(tmp_path):
    train(2, checkpoint=tmp_path, node_names={100: "Leeds", 101: "York"})
    grid = LocalGrid(dict.fromkeys([900, *range(101, 107)], make_client()))
    robust, model = train(3, grid, checkpoint=tmp_path, node_names={900: "Leeds", 102: "York"})
    assert sorted(read_sums(robust.contributions)) == [*range(101, 107), 900]
    assert_sums_add_up(robust.contributions, model)
    stored = load_contributions(tmp_path)
    np.testing.assert_equal(stored.remove(model, ["Leeds"]), stored.remove(model, [900]))
    assert "Leeds (900)" in str(stored.trace(lambda arrays, x: x @ arrays["layer.bias"], model, *np.ones((2, 100, 4))))


class KeepsItsModel(FedAvg):
    """A strategy with a server learning rate, which steps from its own copy of the model."""

    def configure_train(self, server_round, arrays, config, grid):
        self.model = getattr(self, "model", None) or to_numpy(arrays)
        if hasattr(self, "bias"):
            self.model["layer.bias"] = self.bias.numpy()
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        self.model = {name: np.asarray((x + arrays[name].numpy()) / 2, x.dtype) for name, x in self.model.items()}
        self.bias = torch.tensor(self.model["layer.bias"])
        return to_record(self.model), metrics


@pytest.mark.parametrize("keeps", [False, True])
@pytest.mark.parametrize("kind", [FedAvg, FedAvgM, FedAdam, KeepsItsModel])
def test_a_new_folder_resumes_with_the_cleaned_model_and_without_the_site(kind, keeps, tmp_path):
    source, target = tmp_path / "run", tmp_path / "cleaned"
    options = {"keep_checkpoints": keeps, "node_names": {102: "Leeds"}, "strategy_metrics": "median"}
    robust, model = train(3, strategy=kind(fraction_evaluate=0.0), checkpoint=source, exclude_nodes=[106], **options)
    files = {file: file.read_bytes() for file in source.rglob("*") if file.is_file()}
    arguments = remove_from_checkpoint(source, ["Leeds"], target)
    assert arguments == {"checkpoint": str(target), "exclude_nodes": [106, 102], "contributions": True}
    assert files == {file: file.read_bytes() for file in source.rglob("*") if file.is_file()}
    cleaned = robust.contributions.remove(model, [102])
    np.testing.assert_equal(load_file(target / "global_model.safetensors"), cleaned)
    assert list(list_kept_rounds(target / FLOWER_FILE)) == ([0] if keeps else [])  # later ones would bring it back
    with pytest.raises(ArgumentError, match="no sum of its own"):
        remove_from_checkpoint(target, ["Leeds"], tmp_path / "twice")
    with pytest.raises(ArgumentError, match=r"got \[\]"):
        remove_from_checkpoint(source, [], tmp_path / "nobody")
    with pytest.raises(CheckpointError, match="exists already"):
        remove_from_checkpoint(source, [102], target)

    sent = []
    grid = make_grid_from_update(lambda arrays, place: sent.append(arrays) or arrays, n=107)
    grid.get_node_ids = lambda: range(100, 107)
    _, last = train(4, grid, kind(fraction_evaluate=0.0), **options, **arguments)
    assert len(sent) == 5
    np.testing.assert_equal(sent[0], cleaned)
    if kind is not FedAdam:  # its moments move on
        torch.testing.assert_close(last, cleaned)

    remove_from_checkpoint(source, [102], tmp_path / "forgetful")
    with pytest.raises(FederationError, match=r"exclude_nodes=\[106, 102\]"):
        train(
            4, strategy=kind(fraction_evaluate=0.0), checkpoint=tmp_path / "forgetful", exclude_nodes=[106], **options
        )


def test_a_save_writes_the_sums_without_a_copy_and_the_log_states_its_bytes(tmp_path, monkeypatch, caplog):
    written = set()
    write_tensors = state.write_tensors

    def note_addresses(path, tensors, *args, **options):
        written.update(tensor.data_ptr() for tensor in tensors.values())
        write_tensors(path, tensors, *args, **options)

    monkeypatch.setattr(state, "write_tensors", note_addresses)
    caplog.set_level("INFO", "flwr")
    robust, _ = train(1, checkpoint=tmp_path)
    sums = robust.contributions._sums.by_client
    assert sums
    assert {total.ctypes.data for total in sums.values()} <= written
    assert re.search(r"up to (\S+) MiB of memory.*Each round writes up to \1 MiB", caplog.text)


def test_a_save_takes_one_array_under_two_names_and_an_encoded_state_is_a_copy(tmp_path):
    array = np.arange(6.0).reshape(2, 3)
    arrays = {"first": array, "second": array, "transposed": array.T, "row": array[0], "end": array[1]}
    state.save_state(tmp_path / "state", arrays)
    np.testing.assert_equal(state.load_state(tmp_path / "state"), arrays)
    encoded = state.encode_state({"array": array})
    array += 1
    np.testing.assert_equal(state.decode_state(*encoded)["array"], array - 1)


@pytest.mark.medium
def test_a_removal_reads_each_array_of_the_optimizer_once(tmp_path, monkeypatch):
    _, model = train(1, strategy=FedAdam(fraction_evaluate=0.0), checkpoint=tmp_path / "run")
    calls = []
    identify = contributions._identify_array
    monkeypatch.setattr(contributions, "_identify_array", lambda array: calls.append(1) or identify(array))
    remove_from_checkpoint(tmp_path / "run", [102], tmp_path / "removed")
    assert len(model) < len(calls) <= 3 * len(model)  # the model, and two moments


def test_a_resume_discards_sums_only_on_request(tmp_path):
    train(1, checkpoint=tmp_path)
    with pytest.raises(CheckpointError, match="contributions=True"):
        train(2, checkpoint=tmp_path, contributions=None)
    train(2, checkpoint=tmp_path, contributions=False)
    with pytest.raises(CheckpointError, match="has no contributions"):
        load_contributions(tmp_path)
    robust, model = train(4, checkpoint=tmp_path)
    assert robust.contributions._sums.rounds == 2
    assert_sums_add_up(robust.contributions, model)


def test_pickles_copies_and_the_run_config_keep_the_option():
    robust = Robust.from_run_config(FedAvg(fraction_evaluate=0.0), {"robust-contributions": True})
    run_strategy(robust, make_grid(), 2)
    for other in (pickle.loads(pickle.dumps(robust)), copy.deepcopy(robust)):
        np.testing.assert_equal(read_sums(other.contributions), read_sums(robust.contributions))


def test_the_older_api_refuses_a_checkpoint_before_training(tmp_path):
    with pytest.raises(SpecError, match="checkpoint needs the Message API"):
        legacy.Robust(older.FedAvg(), checkpoint=tmp_path)


def test_the_older_api_keeps_sums_by_client_id(tmp_path):
    first, second = (legacy.Robust(older.FedAvg(), contributions=True) for _ in range(2))
    model, _ = run_fit_rounds(first, 2, cids=list("abcde"))
    assert_sums_add_up(first.contributions, dict(zip("012", model, strict=True)))
    first.robust.save_state(tmp_path / "state")
    np.testing.assert_equal(
        load_contributions(tmp_path / "state").remove(model, ["b"]), first.contributions.remove(model, ["b"])
    )
    second.robust.load_state(tmp_path / "state")
    run_fit_rounds(second, 1, cids=list("edcb"))  # they get other node ids
    np.testing.assert_equal(read_sums(second.contributions)["a"], read_sums(first.contributions)["a"])
    assert sorted(read_sums(second.contributions)) == list("abcde")


@pytest.mark.parametrize(("wrapper", "kind"), [(Robust, FedAvg), (legacy.Robust, older.FedAvg)])
def test_a_strategy_keeps_its_own_attribute_of_that_name(wrapper, kind):
    strategy = kind()
    with pytest.raises(AttributeError, match="contributions=True"):
        _ = wrapper(strategy).contributions
    strategy.contributions = {"shapley": 1}
    assert wrapper(strategy).contributions == {"shapley": 1}


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"aggregator": "median"}, "exact weights"),
        ({"per_layer": True}, "exact weights"),
        ({"audit": False}, "audit=False"),
        ({"differences": "*"}, "whole models"),
    ],
)
def test_what_cannot_work_is_refused(options, text):
    with pytest.raises(SpecError, match=text):
        Robust(FedAvg(), f=1, contributions=True, **options)


def test_privacy_noise_is_refused_in_both_apis():
    with pytest.raises(SpecError, match=r"contributions .* noise"):
        Robust(DifferentialPrivacyServerSideFixedClipping(FedAvg(), 1.0, 1.0, 5), contributions=True)
    with pytest.raises(SpecError, match=r"contributions .* noise"):
        legacy.Robust(older.DifferentialPrivacyClientSideFixedClipping(older.FedAvg(), 1.0, 1.0, 5), contributions=True)


def test_the_size_is_refused_before_any_message_and_never_on_a_resume(tmp_path, monkeypatch):
    size = 4 * 16 * 7
    monkeypatch.setattr(sums_module, "MAX_BYTES", size - 1)
    with pytest.raises(SpecError, match=r"7 clients with 16 .*trained="):
        train(1, make_grid_from_update(lambda *_: pytest.fail("it has trained"), 7))
    monkeypatch.setattr(sums_module, "MAX_BYTES", size)
    train(1, checkpoint=tmp_path)
    robust, model = train(2, make_grid(9), checkpoint=tmp_path)
    assert list(read_sums(robust.contributions)) == [*range(100, 107), sums_module.SHARED]
    assert_sums_add_up(robust.contributions, model)


def test_the_log_says_what_the_kept_checkpoints_take(tmp_path, caplog):
    caplog.set_level(logging.INFO, "flwr")
    robust = Robust(FedAvg(fraction_evaluate=0.0), checkpoint=tmp_path, keep_checkpoints=True, contributions=True)
    grid = make_grid_from_update(lambda model, _: {"w": model["w"] + 1}, 3)
    run_strategy(robust, grid, 12, to_record({"w": np.zeros(2**15, np.float32)}))
    files = len(list_kept_rounds(tmp_path / FLOWER_FILE))
    assert f"up to 0.5 MiB of memory, and {files / 2:.1f} MiB in the {files} checkpoints" in caplog.text
