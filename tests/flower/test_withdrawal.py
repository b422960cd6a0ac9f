"""`byzflow rewind --without` rolls back to before a site first counted, and lists the files that still hold it."""

import json
import os
import shutil
from pathlib import Path

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from benchmarks.accuracy.sending_grid import SendingGrid
from byzflow.aggregation.state import read_state_file, save_state
from byzflow.checkpoints import run_folder
from byzflow.contributions import load_contributions, remove_from_checkpoint
from byzflow.errors import CheckpointError, FederationError, NotWritten
from byzflow_flower import ClientLoss, Robust, mods
from tests.flower.commands import invoke_cli
from tests.flower.federation import (
    make_client,
    make_client_with_metrics,
    make_grid,
    measure_target_distance,
    run_strategy,
    to_numpy,
)

LEEDS = 105


class GridWithSchedule(SendingGrid):
    """Each node of the schedule is connected only in its rounds."""

    def __init__(self, schedule, apps=None, done=0):
        vars(self).update(vars(make_grid(7, apps)))
        self.schedule = schedule
        self.done = done

    def get_node_ids(self):
        return [node for node in super().get_node_ids() if self.done + 1 in self.schedule.get(node, range(99))]

    def send_and_receive(self, messages, *, timeout=None):
        messages = list(messages)
        self.done += any(message.metadata.message_type == "train" for message in messages)
        return super().send_and_receive(messages, timeout=timeout)


def train(folder, grid, rounds=5, **options):
    options = {"checkpoint": folder, "keep_checkpoints": True, "node_names": {LEEDS: "Leeds"}, "f": 1} | options
    return run_strategy(Robust(FedAvg(), **options), grid, rounds)


def withdraw(folder, site, *options):
    return json.loads(invoke_cli("rewind", folder, "--without", site, "--json", *options).stdout)


def delete_files(result):
    for file in result["files"]:
        os.remove(file)


def find_text(folder, text):
    return [file for file in folder.rglob("*") if file.is_file() and text.encode() in file.read_bytes()]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("audit", [True, False])
def test_the_new_folder_ends_as_a_run_that_a_late_site_never_joined(audit, tmp_path):
    train(tmp_path / "run", GridWithSchedule({LEEDS: range(3, 99)}), audit=audit)
    result = withdraw(tmp_path / "run", "Leeds")
    assert (result["counted_round"], result["round"], result["needs_new_run"]) == (3, 2, False)
    assert result["exclude_nodes"] == [str(LEEDS)]
    names = {str(Path(file).relative_to(tmp_path / "run")) for file in result["files"]}
    kept = {f"flower.safetensors.kept/00000{number}.safetensors" for number in (3, 4, 5)}
    assert names == kept | {"flower.safetensors", "flower.safetensors.previous", "global_model.safetensors"}
    resumed = train(result["folder"], GridWithSchedule({}), audit=audit, exclude_nodes=[LEEDS])
    expected = train(tmp_path / "other", GridWithSchedule({LEEDS: ()}), audit=audit)
    np.testing.assert_equal(to_numpy(resumed.arrays), to_numpy(expected.arrays))
    assert withdraw(tmp_path / "run", "Leeds", "--to", tmp_path / "again")["files"] == result["files"]


@pytest.mark.medium
def test_an_update_without_weight_counts_and_the_files_of_earlier_rollbacks_are_listed(tmp_path):
    audit = tmp_path / "audit.jsonl"
    train(tmp_path / "run", make_grid(7, {5: make_client(mods=[mods.sign_flip])}), aggregator="krum", audit_file=audit)
    invoke_cli("rewind", tmp_path / "run", "--round", 2)
    output = invoke_cli("rewind", tmp_path / "run", "--without", LEEDS).stdout
    assert "Leeds: it first counted in round 1" in output
    assert "only a new run" in output
    assert f"{audit}\n" in output
    assert f"{tmp_path}/run-from-2/global_model.safetensors\n" in output
    assert f'checkpoint="{tmp_path}/run-from-0", exclude_nodes=[105]' in output
    assert "000000.safetensors" not in output


@pytest.mark.medium
def test_a_site_that_was_only_rejected_costs_no_round_and_leaves_no_record(tmp_path):
    grid = make_grid(7, {5: make_client(mods=[mods.nan])})
    train(tmp_path / "run", grid, 2)
    result = withdraw(tmp_path / "run", "node 105")
    assert (result["counted_round"], result["round"], result["needs_new_run"]) == (None, 2, False)
    assert not any("global_model" in file for file in result["files"])
    delete_files(result)
    assert find_text(tmp_path, "Leeds") == []
    with pytest.raises(FederationError, match=r"exclude_nodes=\[105\]"):
        train(result["folder"], grid, 3)
    resumed = train(result["folder"], grid, 3, exclude_nodes=[LEEDS], node_names={})
    expected = train(tmp_path / "other", grid, 3)
    np.testing.assert_equal(to_numpy(resumed.arrays), to_numpy(expected.arrays))
    assert invoke_cli("rewind", result["folder"], "--round", 1).exit_code == 0


@pytest.mark.medium
@pytest.mark.parametrize("options", [{"contributions": True}, {"trusted_nodes": [LEEDS]}])
def test_the_rounds_before_a_site_joined_keep_no_name_of_it(options, tmp_path):
    train(tmp_path / "run", GridWithSchedule({LEEDS: [3]}), 3, **options)
    result = withdraw(tmp_path / "run", "Leeds")
    delete_files(result)
    assert (result["round"], find_text(tmp_path, "Leeds")) == (2, [])
    assert Path(result["folder"], "flower.safetensors").is_file()


@pytest.mark.medium
@pytest.mark.parametrize("order", ["at once", "on the new folder", "on the old folder"])
def test_two_sites_withdraw(order, tmp_path):
    train(tmp_path / "run", GridWithSchedule({LEEDS: range(3, 99), 106: range(5, 99)}))
    if order == "at once":
        result = withdraw(tmp_path / "run", "106", "--without", "Leeds")
    else:
        first = withdraw(tmp_path / "run", "Leeds", "--to", tmp_path / "first")
        if order == "on the old folder":
            output = invoke_cli("rewind", tmp_path / "run", "--without", "106", "--json")
            assert "first excludes node 105" in output.stderr
            assert sorted(json.loads(output.stdout)["exclude_nodes"]) == ["105", "106"]
            return
        result = withdraw(first["folder"], "106")
    assert (result["round"], sorted(result["exclude_nodes"])) == (2, ["105", "106"])
    assert str(tmp_path / "run" / "global_model.safetensors") in result["files"]
    delete_files(result)
    resumed = train(result["folder"], make_grid(7), exclude_nodes=[LEEDS, 106])
    expected = train(tmp_path / "other", GridWithSchedule({LEEDS: (), 106: ()}))
    np.testing.assert_equal(to_numpy(resumed.arrays), to_numpy(expected.arrays))


@pytest.mark.medium
def test_a_second_withdrawal_lists_the_rounds_that_the_first_has_left(tmp_path):
    train(tmp_path / "run", GridWithSchedule({LEEDS: [3]}), 3)
    first = withdraw(tmp_path / "run", "Leeds", "--to", tmp_path / "elsewhere" / "run")
    delete_files(first)
    delete_files(withdraw(first["folder"], "101"))
    assert [file.name for file in (tmp_path / "run").rglob("*.safetensors")] == ["000000.safetensors"]


def train_with_room_for_two_checkpoints(folder, monkeypatch, **options):
    """Leeds joins in round 3, so no checkpoint knows it, but the model file has its updates."""
    save_state = run_folder.files.save_state

    def save_while_there_is_room(path, state):
        if state["rounds"] > 2:
            raise NotWritten("No space left on device")
        save_state(path, state)

    with monkeypatch.context() as patch:
        patch.setattr(run_folder.files, "save_state", save_while_there_is_room)
        train(folder, GridWithSchedule({LEEDS: range(3, 99)}), 4, **options)


@pytest.mark.medium
def test_a_model_file_with_unsaved_rounds_is_listed_and_no_share_is_removed(tmp_path, monkeypatch):
    folder = tmp_path / "run"
    train_with_room_for_two_checkpoints(folder, monkeypatch, contributions=True, audit_file=tmp_path / "audit.jsonl")
    with pytest.raises(CheckpointError, match=r"round 2, and global_model\.safetensors"):
        remove_from_checkpoint(folder, [101], tmp_path / "removed")
    with pytest.raises(CheckpointError, match=r"round 2, and global_model\.safetensors"):
        load_contributions(folder)
    result = withdraw(folder, "Leeds")
    assert (result["counted_round"], result["round"]) == (3, 2)
    assert str(folder / "global_model.safetensors") in result["files"]
    train(folder, GridWithSchedule({LEEDS: ()}), 3, contributions=True)  # it keeps that file under another name
    assert str(folder / "global_model-earlier.safetensors") in withdraw(folder, "101")["files"]


@pytest.mark.medium
def test_the_outputs_of_all_starts_are_listed_and_no_file_of_the_user(tmp_path):
    own_files = ["global_model.safetensors", "global_model-round-1.safetensors", "notes.txt", "first.html"]
    own_files += ["second-earlier.jsonl", "first-final.jsonl", "board/events.out.tfevents.1.host.1.0"]
    (tmp_path / "board").mkdir()
    for name in own_files:
        (tmp_path / name).write_text("the user's own")
    (tmp_path / "first.html").write_text('<script>plot([{"step": "train"}])</script>')  # it quotes the audit
    train(tmp_path, make_grid(7), 1, audit_file=tmp_path / "first.jsonl", tensorboard_dir=tmp_path / "board")
    shutil.copy(tmp_path / "first.jsonl", tmp_path / "first-earlier-2.jsonl")
    (tmp_path / "second.jsonl").symlink_to("target.jsonl")
    train(tmp_path, make_grid(7), 2, audit_file=tmp_path / "second.jsonl")
    (tmp_path / "clean").mkdir()
    (tmp_path / "clean" / "latest").symlink_to(tmp_path)
    delete_files(withdraw(tmp_path, "Leeds", "--to", tmp_path / "clean" / "run"))
    shutil.rmtree(tmp_path / "clean")
    left = {str(file.relative_to(tmp_path)) for file in tmp_path.rglob("*") if file.is_file()}
    kept = {"global_model-earlier.safetensors", "flower.safetensors.kept/000000.safetensors"}
    assert left - {".flower.safetensors.lock"} == {*own_files[1:], *kept}


@pytest.mark.medium
def test_a_run_that_began_in_the_same_second_is_another_run(tmp_path):
    for name in ("run", "pilot"):
        train(tmp_path / name, make_grid(7), 1)
    first, second = (
        read_state_file(run_folder.list_kept_rounds(file)[0]) for file in tmp_path.glob("*/flower.safetensors")
    )
    assert first["notes"] | {"time": ""} != second["notes"] | {"time": ""}
    assert not any("pilot" in file for file in withdraw(tmp_path / "run", "Leeds")["files"])


@pytest.mark.medium
def test_a_validator_counts_without_an_update(tmp_path):
    def reply_with_loss(message, metrics):
        loss = measure_target_distance(message.content["arrays"])
        return Message(RecordDict({"metrics": MetricRecord(metrics | {"eval_loss": loss})}), reply_to=message)

    grid = make_grid(7, {5: make_client(evaluate=reply_with_loss, mods=[mods.nan])})
    train(tmp_path / "run", grid, 1, server_loss=ClientLoss([LEEDS]))
    assert withdraw(tmp_path / "run", "Leeds")["counted_round"] == 1


@pytest.mark.medium
@pytest.mark.parametrize("query", ["106", "client-id=3"])
def test_the_earlier_id_of_a_restarted_client_counts(query, tmp_path):
    apps = {place: make_client_with_metrics({"num-examples": 9, "client-id": min(place, 5) - 2}) for place in range(7)}
    train(tmp_path / "run", GridWithSchedule({105: range(2, 4), 106: range(4, 99)}, apps), node_names={})
    result = withdraw(tmp_path / "run", query)
    assert (result["round"], sorted(result["nodes"])) == (1, ["105", "106"])


@pytest.mark.medium
@pytest.mark.parametrize(("has_audit_file", "chosen"), [(True, 2), (False, 0)])
def test_rounds_without_a_record_count_unless_the_audit_has_them(has_audit_file, chosen, tmp_path):
    options = {"audit_file": tmp_path / "audit.jsonl"} if has_audit_file else {}
    train(tmp_path / "run", GridWithSchedule({LEEDS: [3]}), 3, **options)
    saved = read_state_file(tmp_path / "run" / "flower.safetensors")
    history = json.loads(saved["notes"]["suspect_history"])
    del history["members"], history["members_since"]  # as 0.16 wrote it
    saved["notes"]["suspect_history"] = json.dumps(history)
    save_state(tmp_path / "run" / "flower.safetensors", saved)
    train(tmp_path / "run", make_grid(7), **options)
    assert withdraw(tmp_path / "run", "Leeds")["round"] == chosen


def test_an_unknown_site_and_a_given_round_are_refused(tmp_path):
    train(tmp_path / "run", make_grid(7), 1)
    cases = {
        ("--without", "Leds"): "Leeds",
        ("--without", "Leeds", "--round", 0): "--round 0",
        ("--json",): "--without",
        ("--without", "101", "--without", "Leds"): "Leds",
    }
    for options, text in cases.items():
        result = invoke_cli("rewind", tmp_path / "run", *options)
        assert result.exit_code
        assert text in result.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["run"]
