"""A site shares a category only if enough different people have it, and warns of withheld columns."""

from __future__ import annotations

import csv
import json
import logging
import random
import re
from collections.abc import Callable, Sequence
from itertools import cycle
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from pyarrow import csv as arrow_csv
from pyarrow import parquet

from byzflow.config.data import load_split, make_claim
from byzflow.errors import ByzflowError
from byzflow.learning import load_model
from byzflow.learning.description.claims import merge_claims
from byzflow.learning.description.schema import Description
from tests.sites.site_files import (
    ROW_IS_PERSON,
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


@pytest.mark.slow
@pytest.mark.parametrize("columns", [slice(6), slice(1, 6)], ids=["id", "no id"])
@pytest.mark.parametrize(("visits", "language"), [*zip(range(1, 21), cycle(HEADERS))])
def test_no_marker_enters_a_description(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, language: str, columns: slice, visits: int
) -> None:
    header = HEADERS[language]
    files = [write_visits(tmp_path / f"{site}.csv", header, visits, 16, columns) for site in "ab"]
    agreed = merge_claims([make_site_claim(file, f"data.person={header[columns][0]}") for file in files], 0)
    simulated = describe_simulated_data(tmp_path, *SITES_BY_FILE)
    pooled = describe_simulated_data(files[0])
    assert find_private_markers(agreed.to_json(), simulated.to_json(), pooled.to_json(), caplog.text) == []
    assert get_categories(agreed) == get_categories(simulated) == {header[5]: ("clerk", "cook")}


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("people", "visits", "columns"),
    [
        *((people, 20, slice(1, 2)) for people in (8, 30, 50)),  # only names
        *((people, 20, columns) for people in (1, 2, 4, 7) for columns in (slice(6), slice(1, 6))),
        (12, 150, slice(1, 6)),
        (120, 6, slice(6)),
        (1100, 5, slice(6)),  # the reader keeps only hashes of so many ids
    ],
    ids=str,
)
@pytest.mark.parametrize("language", ["English", "Japanese"])
def test_no_marker_enters_the_claim_of_an_unusual_site(
    tmp_path: Path, language: str, people: int, visits: int, columns: slice
) -> None:
    file = write_visits(tmp_path / "a.csv", HEADERS[language], visits, people, columns)
    if language == "English" and not columns.start:
        assert find_private_markers(make_site_claim(file).to_json()) == []
        return
    with pytest.raises(ByzflowError, match=r"no column identifies a person.*data\.person.*data\.inputs") as refusal:
        make_site_claim(file)
    assert find_private_markers(str(refusal.value)) == []


@pytest.mark.parametrize(("people", "columns"), [(4, slice(1, 6)), (30, slice(1, 2))], ids=["tiny sites", "only names"])
def test_no_marker_enters_the_model_of_simulated_sites(tmp_path: Path, people: int, columns: slice) -> None:
    for site in "abcd":
        write_visits(tmp_path / f"{site}.csv", HEADERS["Japanese"], 6, people, columns)
    assert find_private_markers(describe_simulated_data(tmp_path, *SITES_BY_FILE).to_json()) == []


@pytest.mark.parametrize("people", [1, 4])
def test_a_site_of_few_patients_shares_no_unlisted_category(tmp_path: Path, people: int) -> None:
    claim = make_site_claim(write_site_csv(tmp_path / "a.csv", 80, patient_id=lambda row: f"P{row * people // 80}"))
    assert (get_categories(claim), claim.label.classes) == ({}, ("no", "yes"))


def test_residents_with_many_rows_stop_a_site(tmp_path: Path) -> None:
    for site in "ab":
        file = write_site_csv(tmp_path / f"{site}.csv", 180, resident=lambda row: f"Zqzq{encode_as_letters(row // 30)}")
    with pytest.raises(ByzflowError, match="column ward, resident may belong to single people"):
        make_site_claim(file)
    for key in ("data.person=resident", 'data.inputs=["age", "ward"]'):
        assert set(get_categories(make_site_claim(file, key))) == {"ward"}


@pytest.mark.parametrize("partition", ["iid", "column:file"])
@pytest.mark.parametrize(
    ("name", "spelling", "people"),
    [("resident", "Zqzq{}", 6), ("doctor", "zqzq{}", 2), ("x", "Zqzq{} Zqzq", 4), ("agent", "Zqzq{} Zqzq", 2)],
)
def test_people_with_many_rows_enter_no_file_of_a_simulation(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, partition: str, name: str, spelling: str, people: int
) -> None:
    for site in "abc":
        cells = [spelling.format(site + encode_as_letters(row // 30)) for row in range(30 * people)]
        write_site_csv(tmp_path / "data" / f"{site}.csv", len(cells), **{name: cells.__getitem__})
    (out := tmp_path / "out").mkdir()
    data = [f"data.name={tmp_path / 'data'}", f"data.partition={partition}", "nodes.count=3"]
    outputs = [f"model.file={out / 'model.safetensors'}", f"federation.checkpoint={out / 'saved'}"]
    run = invoke_with_site_config("run", settings=[*data, *outputs, "federation.rounds=1"])
    describe = invoke_with_site_config("describe", "-o", str(out / "schema.toml"), settings=data)
    assert (run.exit_code, describe.exit_code) == (0, 0), run.output + describe.output
    assert find_private_markers(run.output, describe.output, caplog.text, *read_files(out)) == []
    assert f"column {name} is withheld" in caplog.text
    assert set(get_categories(load_model(out / "model.safetensors").description)) == {"ward"}
    listed = describe_simulated_data(tmp_path / "data", f"data.partition={partition}", f'data.inputs=["{name}"]')
    assert len(get_categories(listed)[name]) == 3 * people


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("admission", ["Emergency Room", "Planned Surgery", "Day Case"]),
        ("seller", ["dealer", "private"]),
        ("education", ["High School", "Some College", "Trade School", "First Degree", "Higher Degree"]),
        ("payment", ["Credit Card", "Debit Card", "Bank Transfer", "Gift Card", "Direct Debit"]),
        ("destination", ["Sofia", "Rome", "Oslo", "Lisbon", "Vienna"]),
        ("subject", ["maths", "physics", "history", "biology", "art"]),
        ("referred_by", ["Family Doctor", "Self", "Hospital", "School", "Social Services"]),
        ("type_of_customer", ["retail", "wholesale", "online", "corporate", "public"]),
    ],
)
def test_a_simulation_keeps_categories_that_only_resemble_people(tmp_path: Path, name: str, words: list[str]) -> None:
    for site in "ab":
        write_site_csv(tmp_path / f"{site}.csv", 30 * len(words), **{name: lambda row: words[row // 30]})
    assert set(get_categories(describe_simulated_data(tmp_path, *SITES_BY_FILE))[name]) == set(words)


@pytest.mark.medium
@pytest.mark.parametrize(("language", "columns"), [("English", slice(6)), ("Russian", slice(1, 6))], ids=str)
def test_no_marker_leaves_by_node_or_run(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, language: str, columns: slice
) -> None:
    caplog.set_level(logging.INFO, "byzflow")
    files = [write_visits(tmp_path / "data" / f"{site}.csv", HEADERS[language], 5, 30, columns) for site in "abc"]
    (out := tmp_path / "out").mkdir()
    settings = ["federation.rounds=2", "model.name=softmax", "nodes.count=3"]
    person = [f"data.person={HEADERS[language][1]}"] if columns.start else []
    sites = SiteRun(out, *settings, *person, f"federation.checkpoint={out / 'saved'}", file=DEFAULT_KEYS)
    sites.run({"server": "nowhere.csv", **dict(enumerate(files))})
    settings += [f"data.name={files[0].parent}", "data.partition=column:file", f"model.file={out / 'run.safetensors'}"]
    result = invoke_with_site_config("run", settings=settings)
    assert result.exit_code == 0, result.output
    log_lines = [line for lines in sites.lines.values() for line in lines]
    assert find_private_markers(result.output, caplog.text, *log_lines, *read_files(out)) == []
    assert get_categories(load_model(sites.model).description) == {HEADERS[language][5]: ("clerk", "cook")}
    assert any(HEADERS[language][1] in message for message in caplog.messages if "withheld" in message)


@pytest.mark.medium
@pytest.mark.parametrize("ending", ["csv", "parquet"])
@pytest.mark.parametrize(
    ("id_name", "setting"),
    [
        ("patient_id", 'data.exclude=["patient_id"]'),
        ("patient_id", 'data.inputs=["job"]'),
        ("карта", "data.person=карта"),
    ],
)
def test_an_unused_id_counts_the_people(tmp_path: Path, ending: str, id_name: str, setting: str) -> None:
    jobs = ["zqzq"] * 4 + ["pilot"] * 5 + ["cook"] * 1100
    columns = {id_name: lambda row: f"p{row // 3}", "job": lambda row: jobs[row // 3]}
    file = write_site_csv(tmp_path / "a.csv", 3 * len(jobs), **columns)
    if ending == "parquet":
        parquet.write_table(arrow_csv.read_csv(file), file := tmp_path / "a.parquet")
    assert get_categories(make_site_claim(file, setting))["job"] == ("cook", "pilot")
    assert get_categories(describe_simulated_data(file, setting))["job"] == ("pilot", "cook")


def test_classes_and_means_need_people_too(tmp_path: Path) -> None:
    file = write_site_csv(
        tmp_path / "a.csv",
        300,
        patient_id=lambda row: row // 10,
        card=lambda row: 4_000_000 + (row // 10) ** 3,
        height=lambda row: 150.5 + row // 10,
        dose=lambda row: 7654.25 if row < 20 else "",
        outcome=lambda row: "zqzq" if row < 20 else ("no", "yes")[row % 2],
    )
    for description in (make_site_claim(file), describe_simulated_data(file)):
        assert description.label.classes == ("no", "yes", "(rare)")
        assert {column.name for column in description.columns if column.centre} == {"age", "height"}


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    "words",
    [
        ("placebo", "XY-1020", "XY-3475"),
        ("rs1801133", "rs4680", "rs429358"),
        MONTHS,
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
    for file, settings in ((large, [ROW_IS_PERSON]), (small, [])):
        assert (
            set(get_categories(make_site_claim(file, *settings))["x"])
            == set(get_categories(describe_simulated_data(file, *settings))["x"])
            == set(words)
        )
    assert not caplog.text


def test_a_site_refuses_what_it_cannot_count_and_a_key_keeps_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = write_site_csv(
        tmp_path / "a.csv", 120, town=lambda row: f"town {encode_as_letters(row % 12)}", visit_id=lambda row: row
    )
    with pytest.raises(ByzflowError, match="column ward, town"):
        make_site_claim(file)
    assert len(get_categories(make_site_claim(file, ROW_IS_PERSON))["town"]) == 12
    assert not caplog.text
    assert len(get_categories(describe_simulated_data(file))["town"]) == 12  # no site is simulated
    assert "column town" in caplog.messages[-1]
    caplog.clear()
    listed = make_site_claim(file, 'data.inputs=["Town", "age"]')
    assert {column.name: column.width for column in listed.columns} == {"age": 1, "town": 12, "visit_id": 0, "ward": 0}
    assert not caplog.text


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("name", "cell"),
    [
        ("state", lambda row: encode_as_letters(row % 60)),
        ("slot", lambda row: f"0{row % 4}:15"),
        ("notes", lambda row: ("urgent", "stable")[row % 2]),
        ("x", lambda row: ("Anna Miller", "Okon Udo")[row % 2]),
        ("arm_id", lambda row: row % 3 + 1),
        ("subject", lambda row: f"S{row % 20}"),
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


@pytest.mark.parametrize("people", [1, 3])
def test_a_site_of_few_clients_still_describes_their_visits(tmp_path: Path, people: int) -> None:
    file = write_site_csv(tmp_path / "a.csv", 60, client_id=lambda row: 1 + row * people // 60)
    with pytest.raises(ByzflowError, match="column ward"):
        make_site_claim(file)
    description = make_site_claim(file, 'data.inputs=["age", "ward"]')
    assert description.label.classes == ("no", "yes")
    assert [column.name for column in description.columns if column.centre or column.words] == ["age", "ward"]


@pytest.mark.medium
def test_run_takes_the_words_and_the_reference_of_the_nodes(tmp_path: Path) -> None:
    def write_trial_site(site: str, start: int) -> Path:
        arms = ["zqzq"] * 3 + ["placebo", "drug"] * 600
        columns = {"arm": arms.__getitem__, "town": lambda row: encode_as_letters(start + row % 30)}
        return write_site_csv(tmp_path / f"{site}.csv", len(arms), **columns)

    files = [write_trial_site("a", 0), write_trial_site("b", 25)]
    agreed = get_categories(merge_claims([make_site_claim(file, ROW_IS_PERSON) for file in files], 0))
    as_sites = *SITES_BY_FILE, "data.screening=sites"
    assert get_categories(describe_simulated_data(tmp_path, *as_sites, ROW_IS_PERSON)) == agreed
    with pytest.raises(ByzflowError, match="column ward, arm, town"):
        describe_simulated_data(tmp_path, *as_sites)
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
        ("patient_id", ["P0017", "P0230"], True),
    ],
)
def test_sites_keep_their_names_or_a_warning_says_why(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, column: str, cells: list[str], is_renamed: bool
) -> None:
    file = write_site_csv(tmp_path / "a.csv", 200, **{column: lambda row: cells[row // 4 % len(cells)]})
    names = load_split(load_site_config(file, f"data.partition=column:{column}")).group_names
    assert names == (("part-0", "part-1") if is_renamed else tuple(cells))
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
    label = describe_simulated_data(tmp_path, "data.partition=column:file").label
    assert label.classes == (*sorted(MONTHS[:10]), "(rare)")  # 4 people have the last class
    assert "no site alone" in caplog.text


@pytest.mark.parametrize("columns", [slice(None, None, 5), slice(5, 6)], ids=["with an id", "without"])
def test_a_raised_min_rows_counts_rows_unless_the_person_is_named(tmp_path: Path, columns: slice) -> None:
    file = write_visits(tmp_path / "a.csv", HEADERS["English"], visits=10, columns=columns)
    assert set(get_categories(make_site_claim(file, "data.min_rows=50", 'data.inputs=["job"]'))["job"]) == {
        "cook",
        "clerk",
    }


def test_min_rows_counts_the_people_of_a_named_column(tmp_path: Path) -> None:
    file = write_visits(tmp_path / "a.csv", HEADERS["English"], visits=10)
    described = make_site_claim(file, "data.min_rows=15", "data.person=patient_id")
    assert get_categories(described)["job"] == ("clerk",)  # 14 people are cooks


def test_sites_of_one_patient_each_are_simulated_together(tmp_path: Path) -> None:
    for site in range(5):
        columns = {"patient_id": lambda row, site=site: f"P{site}", "outcome": lambda row, site=site: 1.5 * site}
        write_site_csv(tmp_path / f"{site}.csv", 20, **columns)
    settings = ("data.partition=column:file", "data.task=regression")
    assert describe_simulated_data(tmp_path, *settings).label.centre == pytest.approx(3, abs=0.5)
    (tmp_path / "4.csv").unlink()
    with pytest.raises(ByzflowError, match="min_rows"):
        describe_simulated_data(tmp_path, *settings)


def test_a_warning_tells_of_a_class_that_is_rare_at_each_site(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for site in range(3):
        write_site_csv(tmp_path / f"{site}.csv", 40, outcome=lambda row: "fraud" if row < 4 else "usual")
    assert describe_simulated_data(tmp_path, *SITES_BY_FILE).label.classes == ("fraud", "usual")
    assert re.search(r"column outcome .*would withhold", caplog.text)
    as_sites = describe_simulated_data(tmp_path, *SITES_BY_FILE, "data.screening=sites", ROW_IS_PERSON)
    assert as_sites.label.classes == ("usual", "(rare)")
    assert "column outcome is withheld" in caplog.text


@pytest.mark.parametrize(
    ("outcome", "classes"),
    [
        (lambda row: ("sit", "walk")[row // 100], ("sit", "walk")),
        (lambda row: "usual" if row % 25 else "fraud", ("fraud", "usual")),
        (lambda row: "zqzq" if row % 50 else "zqzx", ("(rare)", "(rare)")),
    ],
    ids=["in order", "seldom", "misspelt"],
)
def test_one_client_names_the_classes_between_which_it_changes(tmp_path: Path, outcome: Any, classes: Any) -> None:
    file = write_site_csv(tmp_path / "a.csv", 200, client_id=lambda row: 3, outcome=outcome)
    assert make_site_claim(file, 'data.inputs=["age"]').label.classes == classes


def test_run_uses_what_sites_withhold_for_few_rows_alone(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for site in "abcd":
        columns = {"month": lambda row: MONTHS[row % 12], "dose": lambda row: row + 0.5 if row < 4 else ""}
        write_site_csv(tmp_path / f"{site}.csv", 120, **columns)
    assert describe_simulated_data(tmp_path, *SITES_BY_FILE).shape == (16,)
    assert re.search(r"column month, dose .*would withhold", caplog.text)
    assert "is withheld" not in caplog.text
    assert describe_simulated_data(tmp_path, *SITES_BY_FILE, "data.screening=sites", ROW_IS_PERSON).shape == (15,)


def test_a_long_list_of_names_is_dropped_and_not_cut(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for site in "abcd":
        write_site_csv(
            tmp_path / f"{site}.csv", 600, Resident=lambda row, site=site: f"Zqzq{site} M{encode_as_letters(row // 30)}"
        )
    assert find_private_markers(describe_simulated_data(tmp_path, *SITES_BY_FILE).to_json(), caplog.text) == []
    assert "may belong to single people" in caplog.text
    assert "Resident" in get_categories(
        describe_simulated_data(tmp_path, *SITES_BY_FILE, 'data.inputs=["age", "Resident"]')
    )


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("name", "spelling", "is_used"),
    [
        ("branch", "{site}{word}ford", True),
        ("town", "Saint {site}{word}", True),
        ("x", "B{site}{number}", True),
        ("nurse", "{site}{word}", False),
        ("x", "{site}{word} O'Zq", False),
    ],
)
def test_a_long_category_is_used_unless_it_shows_people(
    name: str, spelling: str, is_used: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for site in "ABCD":
        values = [spelling.format(site=site, word=encode_as_letters(number), number=number) for number in range(14)]
        write_site_csv(tmp_path / f"{site}.csv", 420, **{name: lambda row, values=values: values[row // 30]})
    assert (name in get_categories(describe_simulated_data(tmp_path, *SITES_BY_FILE))) == is_used
    if is_used:
        setting = caplog.text.partition("set data.exclude = ")[2].splitlines()[0]
        assert name not in get_categories(describe_simulated_data(tmp_path, *SITES_BY_FILE, f"data.exclude={setting}"))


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
