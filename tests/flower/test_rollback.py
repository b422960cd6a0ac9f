"""Exclude a suspect node, and roll back to a kept checkpoint with `byzflow rewind`."""

import errno
import os
import re
import shlex
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.app import MetricRecord
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAdam, FedAvg

import byzflow
from benchmarks.accuracy.sending_grid import SendingGrid
from byzflow.checkpoints import history_file
from byzflow.checkpoints.run_folder import list_kept_rounds, select_outdated_rounds
from byzflow.errors import ArgumentError, SpecError, TooFewClients
from byzflow_flower import LocalGrid, Robust, RoundAudit
from tests.flower import comparison
from tests.flower.audit_files import append_audit
from tests.flower.commands import invoke_cli
from tests.flower.faulty_clients import make_grid_attacked_from_round_10
from tests.flower.federation import (
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    measure_target_distance,
    run_strategy,
    to_numpy,
)
from tests.flower.private_strategies import PRIVATE_AGGREGATOR, make_dp_strategy_with_accountant

RULE = "momentum | trimmed_mean"


class GridWithLeavingNode(SendingGrid):
    """Five honest nodes, of which 102 leaves after a round."""

    def __init__(self, last_round):
        vars(self).update(vars(make_grid(5)))
        self.last_round, self.done = last_round, 0

    def get_node_ids(self):
        return [node for node in super().get_node_ids() if node != 102 or self.done < self.last_round]

    def send_and_receive(self, messages, *, timeout=None):
        messages = list(messages)
        self.done += any(message.metadata.message_type == "train" for message in messages)
        return super().send_and_receive(messages, timeout=timeout)


def train_with_fedadam(nodes, rounds, **options):
    strategy = Robust(FedAdam(eta=0.1, fraction_evaluate=0.0), RULE, f=1, **options)
    result = strategy.start(
        nodes,
        make_initial_model(),
        rounds,
        evaluate_fn=lambda _, model: MetricRecord({"d": measure_target_distance(model)}),
    )
    return strategy, result


def read_files(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


@pytest.mark.slow
def test_the_commands_of_the_verdict_give_the_model_of_a_run_that_lost_the_node(tmp_path, monkeypatch):
    monkeypatch.setattr(history_file, "MAX_HELD_ROUNDS", 2)
    folder, audit = tmp_path / "run 1", tmp_path / "audit.jsonl"
    options = {"keep_checkpoints": True, "audit_file": audit, "node_names": {102: "Leeds"}}
    attacked, _ = train_with_fedadam(make_grid_attacked_from_round_10(), 16, checkpoint=folder, **options)
    verdict, before = byzflow.make_verdict(attacked), read_files(folder)
    assert verdict.suspects == ["Leeds"]
    assert verdict.training["recovery"].endswith("exclude_nodes=[102]")
    listing = invoke_cli("rewind", folder).output
    assert str(verdict) in listing
    assert re.search(r"^ +8 .* -$", listing, re.MULTILINE)
    assert re.search(r"^ +16 .* Leeds$", listing, re.MULTILINE)

    output = invoke_cli(*shlex.split(re.search("`byzflow (.*)`", str(verdict))[1])).output
    new, kept = re.search(r'checkpoint="(.*-from-(\d+))", exclude_nodes=\[102\]', output).groups()
    assert 4 <= int(kept) <= 9
    _, result = train_with_fedadam(
        make_grid_attacked_from_round_10(), 16, checkpoint=new, exclude_nodes=[102], **options
    )
    _, expected = train_with_fedadam(GridWithLeavingNode(int(kept)), 16)
    np.testing.assert_equal(to_numpy(result.arrays), to_numpy(expected.arrays))
    assert result.evaluate_metrics_serverapp == expected.evaluate_metrics_serverapp
    assert read_files(folder) == before

    verdict = byzflow.make_verdict(audit)
    assert (verdict.first_round, verdict.suspects, list(verdict.training)) == (1, [], ["recovered"])
    assert f"rounds {int(kept) + 1} to 16. Excluded: Leeds in rounds" in verdict.training["recovered"]
    assert "abandoned" in invoke_cli("audit", audit).output
    assert len(audit.read_text().splitlines()) == 32 - int(kept)
    assert invoke_cli("rewind", new, "--round", 0).exit_code == 0  # the new folder has the earlier rounds too


def test_a_node_is_taken_back_by_resuming_with_readmit(tmp_path):
    config = {"f": 1, "robust-checkpoint": str(tmp_path), "robust-keep-checkpoints": True}
    with_exclusions = Robust.from_run_config(FedAvg(), config | {"robust-exclude-nodes": "101, 103"})
    run_strategy(with_exclusions, make_grid(), rounds=1)
    assert (list(with_exclusions.audit[0].weights), with_exclusions.audit[0].rejected, with_exclusions.f) == (
        [100, 102, 104, 105, 106],
        (),
        1,
    )
    assert with_exclusions.evaluate_audit[0].rejected == ()
    without_exclusions = Robust.from_run_config(
        FedAvg(), config | {"robust-exclude-nodes": "", "robust-readmit": "101, 103"}
    )
    run_strategy(without_exclusions, make_grid(), rounds=2)
    assert len(without_exclusions.audit[0].weights) == 7
    assert list(list_kept_rounds(tmp_path / "flower.safetensors")) == [0, 1, 2]


@pytest.mark.medium
def test_a_further_suspect_joins_the_nodes_that_are_aside():
    strategy, _ = train_with_fedadam(make_grid_attacked_from_round_10(), 13, exclude_nodes=[100])
    assert byzflow.make_verdict(strategy).training["recovery"].endswith("again with exclude_nodes=[100, 102]")


def test_the_older_api_sets_a_client_aside():
    asked = set()

    def record_client_and_fit(arrays, config, client):
        asked.add(client)
        return comparison.fit_client(arrays, config, client)

    comparison.run_app(
        comparison.StrategyAndClients(older.FedAvg, record_client_and_fit), 1, "median", f=1, exclude_nodes=["1"]
    )
    assert asked == set(range(1, comparison.CLIENTS))


def test_too_few_remaining_nodes_end_the_run_before_a_message_is_sent():
    nodes = make_grid(3)
    nodes.send_and_receive = nodes.push_messages = lambda *_, **__: pytest.fail("a message was sent")
    with pytest.raises(TooFewClients, match=r"exclude_nodes.*2 of 3 .*needs 3"):
        run_strategy(Robust(FedAvg(), "auto", f=1, exclude_nodes=[100]), nodes)


def test_a_server_waits_for_a_node_in_place_of_the_one_that_is_aside(node_wait_clock):
    class GridWithLateNode(LocalGrid):
        def get_node_ids(self):
            return super().get_node_ids()[: 3 if node_wait_clock.now < 5 else 4]

    strategy = Robust(FedAvg(), "auto", f=1, exclude_nodes=[100])
    run_strategy(strategy, GridWithLateNode(dict.fromkeys(range(100, 104), make_client())), rounds=1)
    assert list(strategy.audit[0].weights) == [101, 102, 103]


def test_an_unknown_id_is_warned_of(caplog):
    run_strategy(Robust(FedAvg(), f=1, exclude_nodes=[7]), make_grid(), rounds=2)
    assert caplog.text.count("lists node 7: not connected") == 2  # in round 1, and in the verdict


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"exclude_nodes": 4711}, ArgumentError),
        ({"exclude_nodes": "4711"}, ArgumentError),
        ({"exclude_nodes": ["Leeds"]}, ArgumentError),
        ({"keep_checkpoints": 3}, ArgumentError),
        ({"keep_checkpoints": True}, SpecError),
        ({"node_names": {"Leeds": 1}}, ArgumentError),
        ({"node_names": {1: "a\nb"}}, SpecError),
        ({"node_names": {1: "a", 2: "a"}}, SpecError),
        ({"node_names": {1: "node 2"}}, SpecError),
    ],
)
def test_a_wrong_option_is_named(options, error):
    with pytest.raises(error, match=next(iter(options))):
        Robust(FedAvg(), f=1, **options)


@pytest.mark.parametrize("key", ["robust-exclude-nodes", "robust-node-names", "robust-keep-checkpoints"])
def test_a_wrong_key_is_named(key):
    with pytest.raises(SpecError, match=key):
        Robust.from_run_config(FedAvg(), {"f": 1, key: "Leeds"})


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("every", [1, 3, 10])
def test_kept_rounds_grow_with_the_logarithm_and_lose_little(every):
    kept = []
    for newest in range(0, 3001, every):
        kept.append(newest)
        outdated = select_outdated_rounds(kept, newest)
        kept = [number for number in kept if number not in outdated]
        assert (kept[0], kept[-1]) == (0, newest)
        assert len(kept) <= 4 * np.log2(newest + 2)
        for earlier, later in pairwise(kept):
            assert later - earlier <= every + (newest - earlier) / 4


@pytest.fixture
def checkpoint_folder(tmp_path):
    train_with_fedadam(make_grid(5), 3, checkpoint=tmp_path / "run", keep_checkpoints=True)
    return tmp_path / "run"


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["{folder}/none"], "was not found"),
        (["{folder}/.."], "has no kept rounds"),
        (["{folder}", "--round", 3], "below 3"),
        (["{folder}", "--to", "new"], "add --round"),
        (["{folder}", "--round", 1, "--to", "{folder}"], "exists already"),
    ],
)
def test_a_wrong_command_changes_nothing(arguments, text, checkpoint_folder):
    before = read_files(checkpoint_folder.parent)
    result = invoke_cli("rewind", *(str(argument).format(folder=checkpoint_folder) for argument in arguments))
    assert (result.exit_code, text in result.output) == (2, True)
    assert read_files(checkpoint_folder.parent) == before


def test_a_full_disk_leaves_no_folder_and_the_next_try_works(checkpoint_folder, monkeypatch):
    def raise_disk_full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    before = read_files(checkpoint_folder.parent)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", raise_disk_full)
        assert "No space left" in invoke_cli("rewind", checkpoint_folder, "--round", 1).output
    assert ([*checkpoint_folder.parent.iterdir()], read_files(checkpoint_folder.parent)) == (
        [checkpoint_folder],
        before,
    )
    (checkpoint_folder.parent / ".run-from-1.rewinding/half").mkdir(parents=True)  # as a killed process leaves it
    assert invoke_cli("rewind", checkpoint_folder, "--round", 1).exit_code == 0
    assert sorted(path.name for path in checkpoint_folder.parent.iterdir()) == ["run", "run-from-1"]


def test_a_damaged_round_is_listed_and_refused(checkpoint_folder):
    list_kept_rounds(checkpoint_folder / "flower.safetensors")[1].write_bytes(b"torn")
    assert "1  damaged" in invoke_cli("rewind", checkpoint_folder).output
    assert invoke_cli("rewind", checkpoint_folder, "--round", 1).exit_code == 2


@pytest.mark.medium
def test_a_new_run_in_the_folder_does_not_mix_with_kept_rounds(checkpoint_folder):
    for file in checkpoint_folder.glob("flower.safetensors*"):
        if file.is_file():
            file.unlink()
    train_with_fedadam(make_grid(5), 1, checkpoint=checkpoint_folder, keep_checkpoints=True)
    assert list(list_kept_rounds(checkpoint_folder / "flower.safetensors")) == [0, 1]
    assert len([*(checkpoint_folder / "flower.safetensors.after-3-rounds.kept").iterdir()]) == 4


@pytest.mark.medium
def test_spent_privacy_never_goes_back(tmp_path):
    def train_and_count_releases(name, rounds, **options):
        strategy = Robust(
            make_dp_strategy_with_accountant(n=5),
            PRIVATE_AGGREGATOR,
            checkpoint=tmp_path / name,
            keep_checkpoints=True,
            **options,
        )
        run_strategy(strategy, make_grid(5), rounds)
        return strategy.strategy.privacy_spent().num_releases

    assert train_and_count_releases("run", 3) == 3
    assert "privacy stays spent" in invoke_cli("rewind", tmp_path / "run", "--round", 1).output
    assert invoke_cli("rewind", tmp_path / "run", "--round", 2).exit_code == 0  # no folder has spent more yet
    assert train_and_count_releases("run-from-1", 3, exclude_nodes=[102]) == 5
    assert "run-from-1 continues this run" in invoke_cli("rewind", tmp_path / "run", "--round", 0).output
    invoke_cli("rewind", tmp_path / "run-from-1", "--round", 0, "--to", tmp_path / "third")
    assert train_and_count_releases("third", 2, readmit=[102]) == 7
    (tmp_path / "third/flower.safetensors").unlink()
    with pytest.warns(UserWarning, match="the one before it"):
        assert "too little epsilon" in invoke_cli("rewind", tmp_path / "third", "--round", 0).output


def test_an_accountant_of_the_app_does_not_go_back(tmp_path):
    class FedAvgWithAccountant(FedAvg):
        def __init__(self):
            super().__init__()
            self.accountant, self.steps = [], []

        def aggregate_train(self, server_round, replies):
            self.accountant.append(server_round)
            self.steps.append(server_round)
            return super().aggregate_train(server_round, replies)

    run_strategy(
        Robust(FedAvgWithAccountant(), f=1, checkpoint=tmp_path / "run", keep_checkpoints=True), make_grid(5), rounds=3
    )
    invoke_cli("rewind", tmp_path / "run", "--round", 1)
    run_strategy(Robust(own := FedAvgWithAccountant(), f=1, checkpoint=tmp_path / "run-from-1"), make_grid(5), rounds=2)
    assert (own.steps, own.accountant) == ([1, 2], [1, 2, 3, 2])


def test_names_stay_text_in_the_log_the_table_and_the_page(tmp_path, caplog):
    name, audit = "<b>[red]$x^$", tmp_path / "audit.jsonl"
    broken = make_client(lambda message, arrays, metrics: make_reply(message, {"other": np.ones(1)}, metrics))
    strategy = Robust.from_run_config(FedAvg(), {"f": 1, "robust-node-names": f"100:{name}, 101:007"}, audit_file=audit)
    run_strategy(strategy, make_grid(5, {0: broken}), rounds=1)
    assert f"{name} rejected" in caplog.text
    assert "node 100" not in caplog.text
    table = invoke_cli("audit", audit).output
    assert re.search(f"^{re.escape(name)} .* rejected", table, re.MULTILINE)
    assert re.search("^007 ", table, re.MULTILINE)
    page = invoke_cli("report", audit, "--format", "html").output
    assert ("&lt;b&gt;[red]" in page, name in page) == (True, False)


@pytest.mark.medium
def test_the_page_shows_the_metrics_by_round_and_the_claims_of_each_site(tmp_path):
    audit = tmp_path / "audit.jsonl"
    large = make_client(lambda message, arrays, _: make_reply(message, arrays, {"num-examples": 4321, "loss": 0.625}))
    for rounds in (5, 3):  # the second run replaces the first on the page
        strategy = Robust(FedAvg(), f=1, audit_file=audit, node_names={100: "Leeds"})
        strategy.start(
            make_grid(5, {0: large}),
            make_initial_model(),
            rounds,
            evaluate_fn=lambda n, _: MetricRecord({"<n>": n + 0.5}),
        )
    page = invoke_cli("report", audit, "--format", "html").output
    assert re.search(r"<th>Leeds</th><td>3</td><td>[0-9.]+</td><td>0.625</td><td>4,321</td>", page)
    assert "&lt;n&gt;, measured by the server: 3.5 after round 3" in page
    assert "accuracy, measured by the clients: 0.52 after" in page


def test_watch_tells_a_silent_server_from_a_slow_round(tmp_path, monkeypatch):
    def watch_rounds_of_age(minutes_ago):
        audit = tmp_path / f"{minutes_ago[0]}.jsonl"
        for number, minutes in enumerate(minutes_ago, 1):
            time = (datetime.now(UTC) - timedelta(minutes=minutes)).isoformat()
            append_audit(audit, RoundAudit(number, "mean", {1: 1.0}, time=time))
        monkeypatch.setattr("byzflow.cli.watch.time", Mock(sleep=Mock(side_effect=[None, KeyboardInterrupt])))
        return invoke_cli("watch", audit).output

    assert "ago" not in watch_rounds_of_age([50, 30, 10])
    assert len(re.findall(r"\b3\D*14 min ago\D*60 s", watch_rounds_of_age([16, 15, 14]))) == 1
