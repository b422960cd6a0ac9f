"""Ids, free text and the values of few rows reach no other node, no log and no file."""

import json
import logging
from pathlib import Path
from typing import Any

import pytest
import torch

from byzflow import LearnerNode
from byzflow.config.build import make_plan
from byzflow.config.data import load_split, make_claim
from byzflow.errors import DataError, SpecError
from byzflow.federation.processes import description_agreement
from byzflow.learning import load_model
from byzflow.learning.description.claims import merge_claims
from byzflow.transport.socket_link import SocketLink
from tests.sites.site_files import (
    PERSON,
    find_private_markers,
    invoke_with_site_config,
    load_site_config,
    read_files,
    write_site_csv,
)
from tests.sites.site_runs import SITES_FOLDER, SiteRun

SETTINGS = ("federation.rounds=2", "model.name=softmax", "nodes.count=3")


def write_sites_with_private_cells(folder: Path) -> list[Path]:
    """Return two sites and a tiny one. Each cell that must stay has one of `PRIVATE_MARKERS`."""
    return [
        write_site_csv(
            folder / f"{site}.csv",
            rows,
            patient_id=lambda row: f"zqzq{'abcdefghijklmno'[row // 4]}",
            ref=lambda row, site=site: f"ZQZQ{site}-{row // 6:03}",
            contact=lambda row: f"zqzq{row // 16}@example.org",
            extra=lambda row: "zqzq wants to go home" if row < 16 else "",
            job=lambda row, site=site: f"zqzqjob{site}" if row < 4 else ("cook", "clerk")[row % 3 > 0],
            marker=lambda row, site=site: 7654.25 if (site, row) == (0, 1) else "",
            outcome=lambda row, site=site: "zqzqclass" if (site, row) == (0, 7) else ("no", "yes")[row % 2],
        )
        for site, rows in enumerate((60, 60, 3))
    ]


@pytest.mark.medium
@pytest.mark.parametrize(("peers", "f"), [(0, 0), (0, 1), (3, 0)])
def test_no_marker_leaves_a_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, peers: int, f: int
) -> None:
    sent, connect = bytearray(), SocketLink.connection_made

    def record_writes(link: SocketLink, transport: Any) -> None:
        write = transport.write
        transport.write = lambda data: (sent.extend(data), write(data))
        connect(link, transport)

    monkeypatch.setattr(SocketLink, "connection_made", record_writes)
    monkeypatch.setattr(description_agreement, "SEND_INTERVAL_S", 0.01)
    caplog.set_level(logging.INFO, "byzflow")
    files: dict[Any, Any] = dict(enumerate(write_sites_with_private_cells(tmp_path / "data")))
    (out := tmp_path / "out").mkdir()
    more = ["federation.topology=full"] if peers else [f"federation.checkpoint={out}", "aggregation.aggregator=median"]
    sites = SiteRun(out, *SETTINGS, f"aggregation.f={f}", *more, PERSON, peers=peers)
    outcomes = sites.run(files if peers else files | {"server": "nowhere.csv"})
    log_lines = [line for lines in sites.lines.values() for line in lines]
    assert outcomes[2].rounds == 2
    assert b"clerk" in sent
    assert any(b"clerk" in data for data in read_files(out))
    assert any(line.startswith("will send") and "clerk" in line for line in sites.lines[0])
    assert find_private_markers(bytes(sent), caplog.text, *log_lines, *read_files(out)) == []


@pytest.mark.medium
def test_no_marker_enters_the_output_of_run_or_describe(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "byzflow")
    files, out = write_sites_with_private_cells(tmp_path / "data"), tmp_path / "out"
    out.mkdir()
    settings = [*SETTINGS, PERSON, f"data.name={files[0].parent}", f"model.file={out / 'm.safetensors'}"]
    settings += [f"metrics.file={out / 'rounds.jsonl'}"]
    results = [
        invoke_with_site_config("run", settings=[*settings, "data.partition=column:patient_id"]),
        invoke_with_site_config(
            "run", settings=[*settings, "data.partition=column:file", f"federation.checkpoint={out / 'saved'}"]
        ),
        invoke_with_site_config("describe", *files, settings=[PERSON]),
        invoke_with_site_config("describe", files[0], "--claim", settings=[PERSON]),
    ]
    assert [result.exit_code for result in results] == [0] * 4, [result.output for result in results]
    assert load_model(out / "m.safetensors").description.label.classes == ("no", "yes", "(rare)")
    assert find_private_markers(caplog.text, *(result.output for result in results), *read_files(out)) == []


def test_describe_prints_the_bytes_of_the_claim_and_the_key_sets_the_rows(tmp_path: Path) -> None:
    file = write_sites_with_private_cells(tmp_path)[0]
    process = SiteRun(tmp_path, PERSON).process(0, file)
    sent = invoke_with_site_config("describe", file, "--claim", "--json", settings=[PERSON]).stdout
    assert sent.strip().encode() == process._own.to_json()
    claim = invoke_with_site_config("describe", file, "--claim", "--json", settings=[PERSON, "data.min_rows=1"]).stdout
    assert find_private_markers(claim) == [b"7654", b"zqzq"]
    assert "zqzqclass" in json.loads(claim)["label"]["classes"]


@pytest.mark.parametrize("f", [0, 1])
@pytest.mark.parametrize("task", ["classification", "regression"])
def test_tiny_sites_take_the_description_of_one_large_site(tmp_path: Path, f: int, task: str) -> None:
    label = {"outcome": lambda row: 1.5 * row} if task == "regression" else {}
    files = [write_site_csv(tmp_path / f"{site}.csv", rows, **label) for site, rows in enumerate((40, 3, 3))]
    claims = [make_claim(load_site_config(file, f"data.task={task}"), str(file)) for file in files]
    assert not any(part.centre or getattr(part, "words", ()) for part in (claims[1].label, *claims[1].columns))
    description = merge_claims(claims, f)
    assert description == merge_claims(claims[:1], 0)
    split = load_split(load_site_config(files[1], f"data.task={task}", "data.test_share=0"), description)
    assert split.train_x[:, 1:].sum(1).tolist() == [1, 1, 1]
    with pytest.raises(DataError, match=r"data\.min_rows"):
        merge_claims(claims[1:], f)


@pytest.mark.parametrize(
    ("rows", "common", "rare", "claimed"),
    [
        (40, "no", "yes", ("no", "yes")),
        (40, "0", "1", ("0", "1")),
        (40, "0", "2", ("0", "(rare)")),
        (4, "no", "yes", ("(rare)", "(rare)")),
    ],
)
def test_a_common_class_tells_the_name_of_its_opposite(tmp_path: Path, rows, common, rare, claimed) -> None:
    file = write_site_csv(tmp_path / "a.csv", rows, outcome=lambda row: rare if row < 2 else common)
    assert make_claim(load_site_config(file), str(file)).label.classes == claimed


def test_a_site_of_two_rows_trains_on_both(tmp_path: Path) -> None:
    large, tiny = write_site_csv(tmp_path / "a.csv", 40), write_site_csv(tmp_path / "b.csv", 2)
    description = merge_claims([make_claim(load_site_config(large), str(large))], 0)
    split = load_split(load_site_config(tiny), description)
    assert (len(split.train_y), len(split.test_y)) == (2, 0)


def test_a_class_that_is_rare_at_all_sites_keeps_its_rows(tmp_path: Path) -> None:
    file = write_site_csv(tmp_path / "a.csv", 40, outcome=lambda row: "ill" if row < 3 else "well")
    settings = load_site_config(file, "data.test_share=0")
    description = merge_claims([make_claim(settings, str(file))] * 3, 1)
    assert description.label.classes == ("well", "(rare)")
    assert load_split(settings, description).train_y.bincount().tolist() == [37, 3]


def test_a_site_has_no_metrics_of_very_few_test_rows(tmp_path: Path) -> None:
    x, y = torch.zeros(5, 2), torch.arange(5) % 2
    assert LearnerNode(torch.nn.Linear(2, 2), (x, y), site_test=(x[:1], y[:1])).evaluate_site()
    for rows, reports in ((16, False), (20, True)):  # a quarter of them is for the test
        plan = make_plan(load_site_config(write_site_csv(tmp_path / f"{rows}.csv", rows)), "star")
        assert bool(plan.learners.makers[0]().evaluate_site()) is reports


def test_whole_prices_need_the_task_and_numbered_classes_do_not(tmp_path: Path) -> None:
    prices = write_site_csv(tmp_path / "a.csv", 200, outcome=lambda row: 500 + 7 * (row % 40))
    with pytest.raises(SpecError, match=r"40 different whole numbers.*data\.task"):
        load_split(load_site_config(prices))
    with pytest.raises(SpecError, match=r"40 different whole numbers.*data\.task"):
        make_claim(load_site_config(prices), str(prices))
    assert load_split(load_site_config(prices, "data.task=classification")).classes == 40
    assert load_split(load_site_config(prices, "data.task=regression")).target_scale
    for first in (0, 1):
        file = write_site_csv(tmp_path / f"{first}.csv", 200, outcome=lambda row, first=first: first + row % 40)
        assert load_split(load_site_config(file)).classes == 40


def test_describe_says_that_a_file_has_no_rows() -> None:
    assert "names_alone.csv has no rows" in invoke_with_site_config("describe", SITES_FOLDER / "names_alone.csv").output
