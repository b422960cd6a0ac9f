"""A site shares a category only if enough different people have it, and warns of withheld columns."""

import csv
import json
import logging
import random
import re
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import csv as arrow_csv
from pyarrow import parquet

from byzflow.config import config
from byzflow.config.data import load_split, make_claim
from byzflow.errors import ByzflowError
from byzflow.learning import load_model
from byzflow.learning.description.claims import merge_claims
from byzflow.learning.description.schema import Description
from tests.sites.site_files import (
    PERSON,
    find_private_markers,
    invoke_with_site_config,
    load_site_config,
    read_files,
    write_site_csv,
)
from tests.sites.site_runs import DEFAULT_KEYS, SiteRun

HEADERS = {
    "English": ("patient_id", "pt_name", "NHS number", "BRTHDT", "postcode", "job"),
    "German": ("Patientennummer", "Versicherter", "KVNR", "Geburtstag", "Wohnort", "Beruf"),
    "Spanish": ("n_historia", "apellidos", "tarjeta", "nacimiento", "barrio", "oficio"),
    "Russian": ("карта", "ФИО", "полис", "рождение", "индекс", "профессия"),
    "Japanese": ("患者番号", "氏名", "保険証", "生年月日", "郵便番号", "職業"),
}
MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
SITES_BY_FILE = ("data.partition=column:file", "model.name=linear")


def encode_as_letters(number: int) -> str:
    return "".join("abcdefghij"[int(digit)] for digit in str(number))


def write_visits(path: Path, header: Sequence[str], visits: int, people: int = 30, columns: slice = slice(6)) -> Path:
    """Write the visits of some people. `columns` chooses among those of `header`, whose private cells have a marker."""
    rng = random.Random(path.name)
    rows = []
    for person in range(people):
        tag = path.stem + encode_as_letters(person)
        job = f"zqzq{tag}" if person == 0 else ("cook", "clerk")[person % 2]
        cells = [f"zqzq-{tag}", f"Zqzq{tag}", f"{tag} zqzq", f"{tag}JULzqzq", f"zqzq {path.stem}{person // 2}", job]
        for _ in range(visits):
            rows.append([*cells[columns], rng.randint(900, 1800) / 10, rng.choice(["no", "yes"])])
    rng.shuffle(rows)
    path.parent.mkdir(exist_ok=True)
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([[*header[columns], "pressure", "outcome"], *rows])
    return path


def get_categories(description: Description) -> dict[str, tuple[str, ...]]:
    return {column.name: column.words for column in description.columns if column.words}


def make_site_claim(file: Path, *overrides: str) -> Description:
    return make_claim(load_site_config(file, *overrides), str(file))


def describe_simulated_data(path: Path, *overrides: str) -> Description:
    return load_split(load_site_config(path, "data.partition=iid", *overrides)).description


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize(
    ("language", "people", "visits"),
    [
        *((language, 16, visits) for visits, language in zip((1, 4, 5, 20, 60), HEADERS, strict=True)),
        ("English", 4, 20),
        ("Japanese", 1100, 5),  # the reader keeps only hashes of so many ids
    ],
)
def test_no_marker_enters_a_description(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, language: str, people: int, visits: int
) -> None:
    header = HEADERS[language]
    person = f"data.person={header[0]}"
    files = [write_visits(tmp_path / f"{site}.csv", header, visits, people) for site in "ab"]
    claims = [make_site_claim(file, person) for file in files]
    simulated = describe_simulated_data(tmp_path, *SITES_BY_FILE, person)
    pooled = describe_simulated_data(tmp_path, person)
    assert find_private_markers(*(part.to_json() for part in (*claims, simulated, pooled)), caplog.text) == []
    if people > 5:
        assert get_categories(merge_claims(claims, 0)) == get_categories(simulated) == {header[5]: ("clerk", "cook")}


@pytest.mark.parametrize("partition", ["iid", "own"])
@pytest.mark.parametrize("schema", [False, True])
def test_a_table_needs_its_person(tmp_path: Path, partition: str, schema: bool) -> None:
    file = write_site_csv(tmp_path / "a.csv", 200, visit=lambda row: row % 4, Proband=lambda row: 1 + row // 4)
    settings = [f"data.name={file}", f"data.partition={partition}"]
    if schema:
        assert invoke_with_site_config("describe", file, "-o", tmp_path / "schema.toml").exit_code == 0
        settings.append(f"data.description={tmp_path / 'schema.toml'}")
    unset = config.load(DEFAULT_KEYS, settings)
    for start in (load_split, partial(make_claim, file=str(file))):
        with pytest.raises(ByzflowError, match=r'data\.person = "row".* are Proband, ward, visit, age$'):
            start(unset)


def test_arrays_and_a_server_without_data_need_no_person(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=np.random.default_rng(0).normal(size=(40, 3)), y=np.arange(40) % 2)
    assert load_split(config.load(DEFAULT_KEYS, [f"data.name={tmp_path / 'a.npz'}", "data.label=''"])).shape == (3,)
    agreed = merge_claims([make_site_claim(write_site_csv(tmp_path / "a.csv", 40))], 0)
    assert load_split(config.load(DEFAULT_KEYS, ["data.name=nowhere.csv"]), agreed).shape == (3,)


@pytest.mark.parametrize("describe", [make_site_claim, describe_simulated_data])
@pytest.mark.parametrize(
    ("header", "message", "answers"),
    [
        ("Last Name", r"column Last Name.*data\.exclude", ['data.exclude=["Last Name"]', 'data.inputs=["Last Name"]']),
        ("PatientID", 'data.person = "PatientID"', ["data.person=PatientID", "data.split=rows"]),
    ],
)
def test_a_header_that_contradicts_the_settings_is_refused(
    tmp_path: Path, describe: Callable[..., Description], header: str, message: str, answers: list[str]
) -> None:
    file = write_site_csv(tmp_path / "a.csv", 120, **{header: lambda row: f"zqzq{row // 10}"})
    with pytest.raises(ByzflowError, match=message):
        describe(file)
    for answer in answers:
        describe(file, answer)
    describe(write_site_csv(tmp_path / "b.csv", 120, **{header: lambda row: f"zqzq{row}"}))


def test_the_log_lists_the_columns_whose_values_are_stored_or_sent(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "byzflow")
    file = write_site_csv(tmp_path / "a.csv", 120, Nom=lambda row: f"Zqzq {row // 10}")
    make_site_claim(file)
    for text in (caplog.text, load_split(load_site_config(file)).told):
        assert re.search(r"categories of (ward, Nom|Nom, ward) and the mean and deviation of age.*data\.exclude", text)


@pytest.mark.medium
@pytest.mark.parametrize(("language", "columns"), [("English", slice(6)), ("Russian", slice(1, 6))], ids=str)
def test_no_marker_leaves_by_node_or_run(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, language: str, columns: slice
) -> None:
    caplog.set_level(logging.INFO, "byzflow")
    files = [write_visits(tmp_path / "data" / f"{site}.csv", HEADERS[language], 5, 30, columns) for site in "abc"]
    (out := tmp_path / "out").mkdir()
    settings = ["federation.rounds=2", "model.name=softmax", "nodes.count=3"]
    settings.append(f"data.person={HEADERS[language][columns][0]}")
    sites = SiteRun(out, *settings, f"federation.checkpoint={out / 'saved'}")
    sites.run({"server": "nowhere.csv", **dict(enumerate(files))})
    settings += [f"data.name={files[0].parent}", "data.partition=column:file", f"model.file={out / 'run.safetensors'}"]
    result = invoke_with_site_config("run", settings=settings)
    assert result.exit_code == 0, result.output
    log_lines = [line for lines in sites.lines.values() for line in lines]
    assert find_private_markers(result.output, caplog.text, *log_lines, *read_files(out)) == []
    assert get_categories(load_model(sites.model).description) == {HEADERS[language][5]: ("clerk", "cook")}
    assert any(HEADERS[language][2] in message for message in caplog.messages if "withheld" in message)


@pytest.mark.medium
@pytest.mark.parametrize("ending", ["csv", "parquet"])
@pytest.mark.parametrize("setting", ['data.exclude=["patient_id"]', 'data.inputs=["job"]'])
def test_an_unused_id_counts_the_people(tmp_path: Path, ending: str, setting: str) -> None:
    jobs = ["zqzq"] * 4 + ["pilot"] * 5 + ["cook"] * 1100
    columns = {"patient_id": lambda row: f"p{row // 3}", "job": lambda row: jobs[row // 3]}
    file = write_site_csv(tmp_path / "a.csv", 3 * len(jobs), **columns)
    if ending == "parquet":
        parquet.write_table(arrow_csv.read_csv(file), file := tmp_path / "a.parquet")
    assert get_categories(make_site_claim(file, PERSON, setting))["job"] == ("cook", "pilot")
    assert get_categories(describe_simulated_data(file, PERSON, setting))["job"] == ("pilot", "cook")


def test_classes_and_means_need_people_too(tmp_path: Path) -> None:
    file = write_site_csv(
        tmp_path / "a.csv",
        300,
        patient_id=lambda row: row // 10,
        height=lambda row: 150.5 + row // 10,
        dose=lambda row: 7654.25 if row < 20 else "",
        outcome=lambda row: "zqzq" if row < 20 else ("no", "yes")[row % 2],
    )
    for description in (make_site_claim(file, PERSON), describe_simulated_data(file, PERSON)):
        assert description.label.classes == ("no", "yes", "(rare)")
        assert {column.name for column in description.columns if column.centre} == {"age", "height"}


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    "words",
    [
        ("placebo", "XY-1020", "XY-3475"),
        ("rs1801133", "rs4680", "rs429358"),
        MONTHS,
        ("Heart Failure", "Hip Fracture", "Anna Miller", "a@example.org", "she phoned today"),
        ("Lives alone", "Lives with partner", "Lives with family"),
        tuple(
            f"{field} {role}"
            for field in ("Sales", "Data", "Software", "Project")
            for role in ("Chief", "Clerk", "Aide")
        ),
    ],
    ids=lambda words: words[0],
)
def test_a_word_of_many_people_is_a_category(tmp_path: Path, caplog: pytest.LogCaptureFixture, words: Any) -> None:
    def choose_word(row: int) -> str:
        return words[row % len(words)]

    large = write_site_csv(tmp_path / "large.csv", 50 * len(words), x=choose_word)
    small = write_site_csv(tmp_path / "small.csv", 5 * len(words), x=choose_word, patient_id=lambda row: f"P{row:04}")
    for file, settings in ((large, []), (small, [PERSON])):
        assert (
            set(get_categories(make_site_claim(file, *settings))["x"])
            == set(get_categories(describe_simulated_data(file, *settings))["x"])
            == set(words)
        )
    assert not caplog.text


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("name", "cell"),
    [
        ("state", lambda row: encode_as_letters(row % 60)),
        ("slot", lambda row: f"0{row % 4}:15"),
    ],
)
def test_a_dropped_category_gives_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, name: str, cell: Callable[[int], Any]
) -> None:
    file = write_site_csv(tmp_path / "a.csv", 600, ward=lambda row: row % 7 / 2, **{name: cell})
    for describe in (make_site_claim, describe_simulated_data):
        caplog.clear()
        assert not {column.name: column.width for column in describe(file).columns}[name]
        assert f"column {name} is withheld" in caplog.text
        listed = describe(file, f'data.inputs=["age", "{name}"]')
        assert bool({column.name: column.width for column in listed.columns}[name]) is (name != "state")


@pytest.mark.medium
def test_run_takes_the_words_and_the_reference_of_the_nodes(tmp_path: Path) -> None:
    def write_trial_site(site: str, start: int) -> Path:
        arms = ["zqzq"] * 3 + ["placebo", "drug"] * 600
        columns = {"arm": arms.__getitem__, "town": lambda row: encode_as_letters(start + row % 30)}
        return write_site_csv(tmp_path / f"{site}.csv", len(arms), **columns)

    files = [write_trial_site("a", 0), write_trial_site("b", 25)]
    agreed = get_categories(merge_claims([make_site_claim(file) for file in files], 0))
    assert get_categories(describe_simulated_data(tmp_path, *SITES_BY_FILE)) == agreed
    assert (agreed["arm"], len(agreed["town"])) == (("drug", "placebo"), 50)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (['data.inputs=["aeg"]'], "'aeg', which data.inputs names"),
        (["data.person=nobody"], "'nobody', which data.person names"),
        (["data.person=outcome"], "data.person and data.label"),
        (['data.inputs=["age", "outcome"]'], "data.label names outcome"),
        (['data.inputs=["age", "ward"]', "data.person=ward"], "data.person names ward"),
        (['data.inputs=["age"]', 'data.exclude=["AGE"]'], "data.exclude also names"),
        (["data.inputs=[]"], "data.inputs"),
    ],
)
def test_a_wrong_column_is_an_error(tmp_path: Path, settings: list[str], message: str) -> None:
    with pytest.raises(ByzflowError, match=message):
        make_site_claim(write_site_csv(tmp_path / "a.csv", 40), *settings)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("column", "cells", "is_renamed"),
    [
        ("client_id", ["1", "2", "3", "4"], False),
        ("client", ["client_01", "client_02"], False),
        ("org_id", ["H0017", "H0230"], False),
        ("patient_id", [f"P00{number}" for number in range(5)], True),
    ],
)
def test_sites_keep_their_names_or_a_warning_says_why(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, column: str, cells: list[str], is_renamed: bool
) -> None:
    file = write_site_csv(tmp_path / "a.csv", 200, **{column: lambda row: cells[row // 4 % len(cells)]})
    names = load_split(
        load_site_config(file, f"data.partition=column:{column}", PERSON if is_renamed else "data.person=row")
    ).group_names
    assert names == (tuple(f"part-{index}" for index in range(5)) if is_renamed else tuple(cells))
    assert ("part-0" in caplog.text) is is_renamed


@pytest.mark.medium
def test_a_resumed_table_of_metrics_gets_columns_for_renamed_sites(tmp_path: Path) -> None:
    file, metrics = write_site_csv(tmp_path / "a.csv", 200, client_id=lambda row: 1 + row // 100), tmp_path / "m.csv"
    settings = [f"data.name={file}", "data.partition=column:client_id", "nodes.count=2", "model.name=softmax"]
    settings += [
        f"metrics.file={metrics}",
        f"federation.checkpoint={tmp_path / 's'}",
        f"model.file={tmp_path / 'm.safetensors'}",
    ]
    assert invoke_with_site_config("run", settings=[*settings, "federation.rounds=1"]).exit_code == 0
    metrics.write_text(metrics.read_text().replace("site/2/", "site/part-1/"))
    assert invoke_with_site_config("run", "--resume", settings=[*settings, "federation.rounds=2"]).exit_code == 0
    first, second = csv.DictReader(metrics.read_text().splitlines())
    assert all([first["site/part-1/accuracy"], second["site/1/accuracy"], second["site/2/accuracy"]])


@pytest.mark.medium
def test_a_tiny_site_always_has_rows_to_train_on(tmp_path: Path) -> None:
    for site, rows in (("a", 40), ("b", 40), ("c", 1)):
        write_site_csv(tmp_path / f"{site}.csv", rows)
    for seed in range(12):
        split = load_split(load_site_config(tmp_path, "data.partition=column:file", f"federation.seed={seed}"))
        assert split.group_names == ("a", "b", "c")
        assert len(split.train_y) + len(split.test_y) == 81


@pytest.mark.parametrize("log_file", ["_delta_log/00000000000000000000.json", "metadata/v1.metadata.json"])
def test_a_table_with_outdated_files_is_refused(tmp_path: Path, log_file: str) -> None:
    parquet.write_table(pa.table({"x": [1.5, 2.5], "outcome": ["a", "b"]}), tmp_path / "part-0.parquet")
    (tmp_path / log_file).parent.mkdir()
    (tmp_path / log_file).write_text(json.dumps({}))
    with pytest.raises(ByzflowError, match="outdated rows"):
        describe_simulated_data(tmp_path)


@pytest.mark.parametrize(
    "other_file",
    ["metadata/a.metadata.json", "raw/_delta_log/00000000000000000000.json", "raw/metadata/v1.metadata.json"],
)
def test_a_table_beside_metadata_or_a_versioned_table_is_read(tmp_path: Path, other_file: str) -> None:
    write_site_csv(tmp_path / "a.csv", 40)
    (tmp_path / other_file).parent.mkdir(parents=True)
    (tmp_path / other_file).write_text("{}")
    assert describe_simulated_data(tmp_path).label.classes == ("no", "yes")


def test_a_versioned_table_in_a_subfolder_is_refused(tmp_path: Path) -> None:
    for folder in ("metadata", "data"):
        (tmp_path / "table" / folder).mkdir(parents=True)
    parquet.write_table(pa.table({"x": [1.5, 2.5], "outcome": ["a", "b"]}), tmp_path / "table/data/part-0.parquet")
    (tmp_path / "table/metadata/00001-5f2f8166-244c-4eae-ac36-384ecdec81fc.gz.metadata.json").write_text("{}")
    with pytest.raises(ByzflowError, match="outdated rows"):
        describe_simulated_data(tmp_path)


def test_sites_that_can_name_no_class_are_simulated_together(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for site in range(4):
        columns = {"patient_id": lambda row, site=site: f"P{site}-{min(row, 40)}"}
        write_site_csv(
            tmp_path / f"{site}.csv", 44, outcome=lambda row: MONTHS[row % 10] if row < 40 else "zqzq", **columns
        )
    label = describe_simulated_data(tmp_path, "data.partition=column:file", PERSON).label
    assert label.classes == (*sorted(MONTHS[:10]), "(rare)")  # 4 people have the last class
    assert "no site alone" in caplog.text


def test_min_rows_counts_the_people_of_a_named_column(tmp_path: Path) -> None:
    file = write_visits(tmp_path / "a.csv", HEADERS["English"], visits=10)
    described = make_site_claim(file, "data.min_rows=15", "data.person=patient_id")
    assert get_categories(described)["job"] == ("clerk",)  # 14 people are cooks


def test_sites_of_one_patient_each_are_simulated_together(tmp_path: Path) -> None:
    for site in range(5):
        columns = {"patient_id": lambda row, site=site: f"P{site}", "outcome": lambda row, site=site: 1.5 * site}
        write_site_csv(tmp_path / f"{site}.csv", 20, **columns)
    settings = ("data.partition=column:file", "data.task=regression", PERSON)
    assert describe_simulated_data(tmp_path, *settings).label.centre == pytest.approx(3, abs=0.5)
    (tmp_path / "4.csv").unlink()
    with pytest.raises(ByzflowError, match="min_rows"):
        describe_simulated_data(tmp_path, *settings)


def test_a_warning_tells_of_a_class_that_is_rare_at_each_site(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for site in range(3):
        write_site_csv(tmp_path / f"{site}.csv", 40, outcome=lambda row: "fraud" if row < 4 else "usual")
    assert describe_simulated_data(tmp_path, *SITES_BY_FILE).label.classes == ("usual", "(rare)")
    assert "column outcome is withheld" in caplog.text


def test_the_reference_is_sorted_or_chosen_by_a_schema(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    folder, schema = tmp_path / "data", tmp_path / "schema.toml"
    for site in "ab":
        write_site_csv(folder / f"{site}.csv", 60, arm=lambda row: ("placebo", "drug")[row // 30])
    assert get_categories(describe_simulated_data(folder, *SITES_BY_FILE))["arm"] == ("drug", "placebo")
    assert (
        invoke_with_site_config(
            "describe", "-o", str(schema), settings=[f"data.name={folder}", *SITES_BY_FILE]
        ).exit_code
        == 0
    )
    schema.write_text(schema.read_text().replace('"drug", "placebo"', '"placebo", "drug"'))
    assert get_categories(describe_simulated_data(folder, *SITES_BY_FILE, f"data.description={schema}"))["arm"] == (
        "placebo",
        "drug",
    )
    assert caplog.messages == []
