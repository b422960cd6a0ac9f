"""`byzflow rewind --without` rolls back to before a site first counted, and lists the files that still hold it."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from benchmarks.accuracy.sending_grid import SendingGrid
from byzflow.aggregation.state import read_state_file, save_state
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


def test_a_site_that_was_only_rejected_needs_no_rollback(tmp_path):
    train(tmp_path / "run", make_grid(7, {5: make_client(mods=[mods.nan])}), 2)
    result = withdraw(tmp_path / "run", "node 105")
    assert (result["counted_round"], result["folder"], result["needs_new_run"]) == (None, None, False)
    assert str(tmp_path / "run" / "flower.safetensors") in result["files"]  # it has the rejections
    assert not any("global_model" in file for file in result["files"])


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
        ("--without", "101", "--without", "Leeds"): "one site",
    }
    for options, text in cases.items():
        result = invoke_cli("rewind", tmp_path / "run", *options)
        assert result.exit_code
        assert text in result.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["run"]
