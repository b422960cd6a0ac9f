"""Stored history, backups of earlier checkpoints, and the choice of the best round, also on a full disk."""

import asyncio
import re

import pytest
import torch
from safetensors import safe_open

from byzflow import Federation, LearnerNode
from byzflow.aggregation import state as memory
from byzflow.checkpoints import history_file
from byzflow.checkpoints.run_folder import FEDERATION_FILE
from byzflow.config.build import build_federation
from byzflow.config.config import parse_config
from byzflow.errors import FederationError, NotWritten
from byzflow.federation import Checkpoint, RoundReport
from byzflow.federation.processes.process_roles import make_process
from byzflow.federation.rounds.schedule import Run
from byzflow.federation.runtime import model_slot, saved_run
from byzflow.federation.runtime.model_writer import ModelWriter
from byzflow.federation.runtime.stored_history import StoredHistory
from byzflow.learning.linear_solver import LinearSolver
from tests.federation.remote_runs import free_port, make_deployment_from_settings, make_star_settings, run_star

X = torch.randn(40, 2, generator=torch.Generator().manual_seed(0))
DATA = X, (X[:, 0] > 0).long()


@pytest.fixture(autouse=True)
def two_report_history_limit(monkeypatch):
    monkeypatch.setattr(history_file, "MAX_HELD_ROUNDS", 2)


def train_with_checkpoint(rounds, folder, **options):
    torch.manual_seed(0)
    node = LearnerNode(torch.nn.Linear(2, 2), DATA, lr=0.1, test=DATA)
    return Federation([node], "star", "mean", checkpoint=Checkpoint(folder, **options)).train(rounds)


def test_the_bytes_of_all_checkpoints_grow_with_the_rounds(tmp_path):
    def count_written_bytes(rounds):
        stored, history = StoredHistory(history_file.HistoryFile(tmp_path / str(rounds))), []
        written = 0
        for round in range(rounds):
            history.append(RoundReport(round, 0.1, (0, 1), {"loss": 0.5}))
            written += len(str(stored.store_reports(history)))
        return written + (tmp_path / f"{rounds}.history").stat().st_size

    assert count_written_bytes(90) < 3.3 * count_written_bytes(30)


@pytest.mark.medium
@pytest.mark.parametrize("damage", ["none", "newest checkpoint", "history", "no history"])
def test_a_resumed_run_has_its_reports_or_says_that_it_lacks_them(tmp_path, caplog, recwarn, damage):
    whole = train_with_checkpoint(13, None).metric("loss")
    train_with_checkpoint(6, tmp_path)
    if damage == "no history":
        (tmp_path / f"{FEDERATION_FILE}.history").unlink()
    elif damage != "none":
        (tmp_path / (f"{FEDERATION_FILE}.history" if damage == "history" else FEDERATION_FILE)).write_bytes(b"[]\n")
    train_with_checkpoint(5 if damage == "newest checkpoint" else 4, tmp_path, resume=True)
    later = train_with_checkpoint(3, tmp_path, resume=True)
    assert [report.round for report in later] == list(range(13))
    assert later.metric("loss") == whole[6 if "history" in damage else 0 :]
    assert len(re.findall(r"no metrics.*first 6 rounds", caplog.text)) == ("history" in damage)


@pytest.mark.medium
@pytest.mark.parametrize(("lost_bytes", "lost_rounds"), [(1, []), (10, [5])])
def test_a_history_that_is_cut_short_gives_its_whole_reports_and_is_kept(tmp_path, caplog, lost_bytes, lost_rounds):
    whole = train_with_checkpoint(10, None).metric("loss")
    train_with_checkpoint(6, tmp_path)
    history = tmp_path / f"{FEDERATION_FILE}.history"
    history.write_bytes(damaged := history.read_bytes()[:-lost_bytes])
    (tmp_path / f"{history.name}.damaged").write_bytes(b"of an earlier accident")
    train_with_checkpoint(1, tmp_path, resume=True)
    later = train_with_checkpoint(3, tmp_path, resume=True)
    assert later.metric("loss") == [loss for round, loss in enumerate(whole) if round not in lost_rounds]
    assert {file.read_bytes() for file in tmp_path.glob("*.damaged*")} == {damaged, b"of an earlier accident"}
    assert caplog.text.count("rounds 6 to 6") == len(lost_rounds)


@pytest.mark.medium
def test_a_run_that_starts_anew_keeps_the_earlier_checkpoint(tmp_path, caplog):
    whole = train_with_checkpoint(9, None).metric("loss")
    train_with_checkpoint(7, tmp_path)
    assert not caplog.text
    for _ in range(2):
        train_with_checkpoint(4, tmp_path)
    backup = tmp_path / f"{FEDERATION_FILE}.after-7-rounds"
    assert "without --resume" in caplog.text
    assert backup.name in caplog.text
    assert train_with_checkpoint(2, backup, resume=True).metric("loss") == whole


@pytest.mark.slow
def test_each_command_refuses_the_checkpoint_of_the_other(tmp_path):
    def make_settings(folder, resume):
        return make_star_settings(
            free_port(), 3, federation={"rounds": 2, "checkpoint": str(tmp_path / folder), "resume": resume}
        )

    asyncio.run(run_star(make_settings("node", False)))
    build_federation(parse_config(make_settings("run", False), "file"), "star").train(2)
    with pytest.raises(FederationError, match=r"by the server .*`byzflow node`.*folder"):
        build_federation(parse_config(make_settings("node", True), "file"), "star")
    with pytest.raises(FederationError, match=r"by the server .*`byzflow node`"):
        train_with_checkpoint(1, tmp_path / "node", resume=True)
    with pytest.raises(FederationError, match=r"written by `byzflow run`.*folder"):
        make_process(make_deployment_from_settings(make_settings("run", True)), "server")
    asyncio.run(run_star(make_settings("node", False)))
    assert memory.load_state(tmp_path / "node" / f"{FEDERATION_FILE}.after-2-rounds")["rounds"] == 2


def test_the_settings_of_a_resumed_run_read_its_checkpoint_once(tmp_path, monkeypatch):
    (tmp_path / "rows.csv").write_text("a,label\n" + "".join(f"{row / 7},{row % 2}\n" for row in range(40)))
    settings = {"nodes": {"count": 2}, "data": {"name": str(tmp_path / "rows.csv"), "label": "label", "person": "row"}}
    config = parse_config(settings | {"federation": {"checkpoint": str(tmp_path), "resume": True}}, "file")
    build_federation(config, "star").train(1)
    loaded = []
    monkeypatch.setattr(saved_run, "load_state", lambda file: loaded.append(file) or memory.load_state(file))
    build_federation(config, "star")
    assert len(loaded) == 1


class ModelWriterHarness:
    """A writer whose model is the number of its round, on a disk that can be full."""

    def __init__(self, file, monkeypatch):
        self.file, self.warnings, self.is_full, self.model = file, [], False, 0.0
        self.writer = self.make_writer()
        save_model = model_slot.save_model

        def save_unless_full(*arguments):
            if self.is_full:
                raise NotWritten("no space")
            save_model(*arguments)

        monkeypatch.setattr(model_slot, "save_model", save_unless_full)

    def make_writer(self, metric="accuracy", solver=None):
        async def fetch_arrays():
            return {"round": torch.tensor([self.model])}

        run = Run(lambda: None, frozenset(), 1, solver=solver)
        return ModelWriter(self.file, Checkpoint(model=self.file, best=metric), run, fetch_arrays, self.warnings.append)

    def add_rounds(self, *accuracies, sites=()):
        for accuracy in accuracies:
            metrics = {} if accuracy is None else {"accuracy": accuracy}
            claims = dict.fromkeys(sites, metrics)
            report = RoundReport(int(self.model), 0, (), metrics, sites=claims, from_sites=bool(sites))
            self.model += 1
            asyncio.run(self.writer.add_round(report, is_evaluated=True))

    def save_and_read_round(self):
        asyncio.run(self.writer.save(9, is_end=True))
        with safe_open(self.file, "pt") as file:
            return int(file.get_tensor("round"))


@pytest.fixture
def writer_harness(tmp_path, monkeypatch):
    return ModelWriterHarness(tmp_path / "model.safetensors", monkeypatch)


def test_a_best_round_that_the_disk_refused_is_written_later(writer_harness):
    writer_harness.add_rounds(0.4)
    writer_harness.is_full = True
    writer_harness.add_rounds(0.8, 0.9, 0.7)
    with pytest.raises(NotWritten):
        writer_harness.save_and_read_round()
    writer_harness.is_full = False
    assert (writer_harness.save_and_read_round(), len(writer_harness.warnings)) == (3, 1)


def test_a_restart_after_a_full_disk_hands_out_the_best_round(writer_harness):
    writer_harness.add_rounds(0.4)
    writer_harness.is_full = True
    writer_harness.add_rounds(0.9, 0.5)
    state = writer_harness.writer.state()
    writer_harness.writer, writer_harness.is_full = writer_harness.make_writer(), False
    writer_harness.writer.load_state(state)
    assert writer_harness.save_and_read_round() == 2


def test_the_model_file_holds_no_score_of_a_site(writer_harness):
    writer_harness.add_rounds(0.4321, sites=["north", "south", "west"])
    draft = writer_harness.file.read_bytes()
    writer_harness.save_and_read_round()
    for content in (draft, writer_harness.file.read_bytes()):
        assert not re.search(rb"north|0\.4321", content)


def test_a_resumed_run_keeps_the_unfinished_model_of_another_run(writer_harness):
    writer_harness.add_rounds(0.4)
    state = writer_harness.writer.state()
    writer_harness.writer = writer_harness.make_writer()
    writer_harness.add_rounds(0.9)
    other = writer_harness.file.read_bytes()
    writer_harness.writer = writer_harness.make_writer()
    writer_harness.writer.load_state(state)
    assert writer_harness.save_and_read_round() == 1
    assert other in {file.read_bytes() for file in writer_harness.file.parent.glob("*-earlier*")}


@pytest.mark.parametrize(
    ("later", "sites", "saved_round"),
    [([0.9], [0, 1, 2], 2), ([0.3], [0, 1, 2], 1), ([0.3], [1, 2, 3], 2), ([None], [], 2), ([None, 0.3], [0, 1, 2], 1)],
)
def test_a_round_that_cannot_be_compared_is_not_worse(writer_harness, later, sites, saved_round):
    writer_harness.add_rounds(0.4, sites=[0, 1, 2])
    writer_harness.add_rounds(*later, sites=sites)
    assert writer_harness.save_and_read_round() == saved_round


@pytest.mark.parametrize(("last_loss", "saved_round"), [(0.503, 3), (0.52, 2)])
def test_the_last_round_is_preferred_if_its_loss_is_nearly_the_lowest(writer_harness, last_loss, saved_round):
    writer = writer_harness.writer = writer_harness.make_writer("loss", LinearSolver(is_robust=True))
    for round, loss in enumerate([0.7, 0.5, last_loss]):
        writer_harness.model += 1
        asyncio.run(writer.add_round(RoundReport(round, 0, (), {"loss": loss})))
    assert writer_harness.save_and_read_round() == saved_round


def test_a_model_with_nan_never_replaces_the_best_one(writer_harness):
    writer_harness.add_rounds(0.4, None, sites=[0, 1, 2])
    writer_harness.model = torch.nan
    assert writer_harness.save_and_read_round() == 1
