"""Sinks: CSV, JSON lines, a function; and the sample of a database node that Red's overview shows."""

import csv
import json
import re
import resource
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from byzflow.cli.runtime.run_summary import summarize_run
from byzflow.errors import SpecError
from byzflow.federation.round_report import History, RoundFile, RoundReport, flatten_report
from tests.config.schema_configs import make_schema_config

REPORTS = (
    RoundReport(0, 0.5, (0, 1, 2), {"accuracy": 0.25}, {0: 0.5, 1: 0.5, 2: 0.0}, {2: "NaN or Inf"}),
    RoundReport(1, 1.5, (0, 1), {}, {0: 0.75, 1: 0.25}, {}, (2,), {1: "ValueError: no"}, {"a": (0,), "b": (1,)}),
)


def test_a_csv_has_a_line_a_round(tmp_path: Path) -> None:
    sink = RoundFile(tmp_path / "m.csv")
    for report in REPORTS:
        sink(report)
    rows = list(csv.DictReader((tmp_path / "m.csv").read_text().splitlines()))  # not closed: a crash loses nothing
    sink.close()
    sink.close()
    assert [row["round"] for row in rows] == ["1", "2"]
    assert (rows[0]["accuracy"], rows[0]["rejected"], rows[0]["loss"]) == ("0.25", "1", "")
    assert (rows[1]["accuracy"], rows[1]["missing"], rows[1]["errors"]) == ("", "1", "1")


def test_json_lines_hold_the_whole_report(tmp_path: Path) -> None:
    sink = RoundFile(tmp_path / "m.jsonl")
    for report in REPORTS:
        sink(report)
    sink.close()
    first, second = map(json.loads, (tmp_path / "m.jsonl").read_text().splitlines())
    assert first["rejected"] == {"2": "NaN or Inf"}
    assert second["weights"] == {"0": 0.75, "1": 0.25}


@pytest.mark.parametrize("name", ["m.csv", "m.jsonl"])
def test_a_full_disk_costs_no_round_and_no_run(tmp_path: Path, name: str, caplog: pytest.LogCaptureFixture) -> None:
    """A limit on the size of files stands for the disk. It ends within a line."""
    file = tmp_path / name
    original_limit = resource.getrlimit(resource.RLIMIT_FSIZE)
    with closing(RoundFile(file)) as sink:
        sink(REPORTS[0])
        try:
            resource.setrlimit(resource.RLIMIT_FSIZE, (file.stat().st_size + 7, original_limit[1]))
            sink(REPORTS[1])
            sink(REPORTS[1])
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, original_limit)
        whole = file.read_bytes()
        sink(REPORTS[1])
    (warning,) = caplog.messages
    assert re.search(rf"{re.escape(str(file))} .*round 2 .*File too large", warning)
    assert whole.endswith(b"\n")
    assert file.read_bytes().startswith(whole)
    assert len(file.read_text().splitlines()) == len(whole.splitlines()) + 3


def test_an_invalid_suffix_or_path_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match=r"\.csv or \.jsonl"):
        RoundFile(tmp_path / "m.txt")
    with pytest.raises(SpecError, match="cannot be written"):
        RoundFile(tmp_path / "none" / "m.csv")


def test_a_function_gets_each_round_s_numbers() -> None:
    stored: list[tuple[str, Any]] = []

    class MetricsLoggingNode:
        """As Red's DatabaseIntegratedNode."""

        id = "node_1"

        def log_metrics(self, metrics: Any) -> None:
            stored.append((self.id, metrics))

    from byzflow.config import schemas

    federation = schemas.build_on_topology(make_schema_config("star"))
    federation.sinks = (lambda report: MetricsLoggingNode().log_metrics(flatten_report(report)),)
    federation.train(2)
    assert [(node_id, metrics["round"], metrics["connected"]) for node_id, metrics in stored] == [
        ("node_1", 1, 6),
        ("node_1", 2, 6),
    ]
    assert 0 <= stored[-1][1]["accuracy"] <= 1


def test_the_summary_tells_who_moved_the_model_and_who_was_refused() -> None:
    summary = summarize_run(History(REPORTS), {1})
    assert summary.metrics == {"accuracy": 0.25}
    assert (summary.honest_weight, summary.byzantine_weight) == (0.625, 0.375)
    assert summary.heaviest == (0, 0.625)
    assert (summary.rejected, summary.missing, summary.errors) == ({2: 1}, {2: 1}, {1: 1})
    assert summary.digests_equal is False
    assert summary.seconds_per_round == 1.0
    text = "\n".join(summary.lines())
    assert "rejected: node 2: NaN or Inf (1 round)" in text
    assert "models differed" in text
    assert "weight: honest 0.625, Byzantine 0.375; heaviest: node 0 with 0.625" in text
    assert "largest weight: node 0 with 0.625" in summarize_run(History(REPORTS)).lines()
    json.dumps(summary.as_dict())


def test_an_empty_history_has_a_summary() -> None:
    summary = summarize_run(History())
    assert (summary.rounds, summary.honest_weight, summary.digests_equal) == (0, None, None)


@pytest.mark.parametrize("name", ["m.csv", "m.jsonl"])
def test_a_run_that_goes_on_keeps_the_lines_of_the_rounds_that_are_done(tmp_path: Path, name: str) -> None:
    file = tmp_path / name

    def write_reports(reports: Iterable[RoundReport], done: int = 0) -> bytes:
        with closing(RoundFile(file, done=done)) as sink:
            for report in reports:
                sink(report)
        return file.read_bytes()

    rounds = [RoundReport(k, 0.5, (0, 1), {"accuracy": k / 10}) for k in range(12)]
    whole = write_reports(rounds)
    for done in (1, 9, 12):
        file.write_bytes(whole[:-3])  # torn by a crash
        assert write_reports(rounds[done:] if done < 12 else rounds[11:], done) == whole
    file.unlink()
    assert write_reports(rounds[3:], 3) == b"".join(
        whole.splitlines(keepends=True)[k] for k in list_kept_line_numbers(name)
    )
    assert write_reports(rounds) == whole  # a new run begins anew
    file.write_bytes(b"something else\n")
    with pytest.raises(SpecError, match="than the rounds"):
        RoundFile(file, done=3)
    assert file.read_bytes() == b"something else\n"


def list_kept_line_numbers(name: str) -> list[int]:
    """The places of the lines of rounds 3 to 11 and of the head, if there is one."""
    return [0, *range(4, 13)] if name == "m.csv" else list(range(3, 12))
