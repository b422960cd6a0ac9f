"""Reading tables: encodings, separators, number formats, headers, and errors for unreadable files."""

import bz2
import gzip
import json
import lzma
import random
import re
import tracemalloc
import zipfile
from datetime import date
from math import inf, nan

import numpy as np
import openpyxl
import pyarrow as pa
import pytest
from pyarrow import feather, parquet

from byzflow.errors import DataError
from byzflow.learning.readers import text_rows
from byzflow.learning.readers.dispatch import read_samples
from byzflow.learning.samples import Numbers, ReadOptions

PLAIN_CSV = "age,city,label\n34,Zürich,well\n51.5,Bern,ill\n46,Zürich,ill\n"
CELLS = {"age": [34, 51.5, 46], "city": ["Zürich", "Bern", "Zürich"], "label": ["well", "ill", "ill"]}


def list_cells(column):
    if isinstance(column, Numbers):
        return column.values.tolist()
    return [column.words[code] if code >= 0 else None for code in column.codes]


def list_cells_by_column(samples):
    return {
        name: list_cells(column) for name, column in {**samples.columns, samples.label_name: samples.labels}.items()
    }


@pytest.fixture
def table_reader(tmp_path):
    def write_and_read_table(content, name="t.csv", **options):
        (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
        return read_samples(tmp_path / name, ReadOptions(**options))[0]

    return write_and_read_table


def format_table_with_column(values, separator="\t", name="x"):
    rows = [f'"{value}"{separator}{"ab"[row % 2]}{separator}{"uv"[row % 2]}' for row, value in enumerate(values)]
    return "\n".join([separator.join([name, "label", "other"]), *rows])


@pytest.mark.sweep(quick=11)
@pytest.mark.parametrize(
    "content",
    [
        PLAIN_CSV.replace("\n", "\r\n"),
        PLAIN_CSV.replace("\n", "\r"),
        PLAIN_CSV.encode("utf-8-sig"),
        gzip.compress(PLAIN_CSV.encode(), mtime=0),
        bz2.compress(PLAIN_CSV.encode()),
        lzma.compress(PLAIN_CSV.encode()),
        PLAIN_CSV.replace(",", ";").replace(".", ","),
        PLAIN_CSV.replace(",", "   "),
        PLAIN_CSV.replace(",", " , "),
        "sep=:\n" + PLAIN_CSV.replace(",", ":"),
        PLAIN_CSV.replace("\n", ",,,,\n"),
        PLAIN_CSV.replace("ll\n", "ll,\n"),
        "Patients, by city\n\n" + PLAIN_CSV + "\n(3 rows affected)\n",
        "Patients,,\n,,\n" + PLAIN_CSV + "Total,,\nSource: the ward,,\n",
        "# made by a script\n" + PLAIN_CSV.replace("46", "# a remark\n46") + "\x1a",
        PLAIN_CSV.replace("46", "\ufeffage,city,label\n46"),
        PLAIN_CSV.replace("\n34", "\n7,34").replace("\n51", "\n8,51").replace("\n46", "\n12,46"),
    ],
    ids=lambda content: ascii(content[:24]),
)
def test_all_file_variants_give_the_same_table(table_reader, content):
    assert list_cells_by_column(table_reader(content)) == CELLS


def test_compressed_files_have_their_usual_endings(table_reader, tmp_path):
    assert list_cells_by_column(table_reader(gzip.compress(PLAIN_CSV.encode(), mtime=0), "t.csv.gz")) == CELLS
    with zipfile.ZipFile(tmp_path / "t.zip", "w") as archive:
        archive.writestr("t.csv", PLAIN_CSV)
        archive.writestr("__MACOSX/._t.csv", "\0")
    assert list_cells_by_column(table_reader((tmp_path / "t.zip").read_bytes(), "t.zip")) == CELLS


@pytest.mark.sweep(quick=7)
@pytest.mark.parametrize(
    ("separator", "texts", "numbers"),
    [
        (",", ["374", "22,161"], [374, 22161]),
        (",", ["1,5", "22,161"], [1.5, 22.161]),
        ("\t", ["374", "22,161", "1,000", "-3,500"], [374, 22161, 1000, -3500]),
        ("\t", ["22,161", "1,250,000"], [22161, 1250000]),
        ("\t", ["22,161", "0,125"], [22.161, 0.125]),
        ("\t", ["22,161", "1.5"], [22161, 1.5]),
        (";", ["22.161", "1.000", "1.234,5"], [22161, 1000, 1234.5]),
        (";", ["22.161", "1.000", "3.500", "374"], [22161, 1000, 3500, 374]),
        (";", ["22,161", "1,000"], [22.161, 1]),
        (",", ["22.161", "1.000", "3.500", "374"], [22.161, 1, 3.5, 374]),
        (";", ["22 161", "22\u202f161,5", "22'161", "1,23,456"], [22161, 22161.5, 22161, 123456]),
        (",", ["$1,200.50", "($3)", "-$4", "5-", "−6"], [1200.5, -3, -4, -5, -6]),
        (",", ["12%", "0.5 %", "0"], [0.12, 0.005, 0]),
        (",", ["<5", "> 90", "≤ 0.5", "7", "8"], [5, 90, 0.5, 7, 8]),
        (",", [f"{n} kg" for n in range(60, 84, 2)], list(range(60, 84, 2))),
        (",", ["1", " ", ".", "--", "NA", "#N/A", "Null", "inf", "1e3", ".5"], [1, *[nan] * 6, inf, 1000, 0.5]),
        (",", ["TRUE", "false", ""], [1, 0, nan]),
    ],
)
def test_numbers_in_their_usual_forms(table_reader, separator, texts, numbers):
    assert list_cells(table_reader(format_table_with_column(texts, separator)).columns["x"]) == pytest.approx(
        numbers, nan_ok=True
    )


def test_decimal_mark_comes_from_another_column_or_the_option(table_reader):
    with pytest.raises(DataError, match=r"line 3: column x.*'22,161'.*data\.decimal"):
        table_reader(format_table_with_column(["374", "22,161"]))
    assert "22,161 is read as a fraction" in table_reader(format_table_with_column(["22,161"])).notes[0]
    for decimal, number in ((".", 22161), (",", 22.161)):
        assert list_cells(table_reader(format_table_with_column(["374", "22,161"]), decimal=decimal).columns["x"]) == [
            374,
            number,
        ]
        text = f"x\tz\tlabel\n374\t1{decimal}5\ta\n22,161\t2\tb\n"
        assert list_cells(table_reader(text).columns["x"]) == [374, number]


@pytest.mark.parametrize(
    "texts", [["<5", "5-10", ">10"], [">7", ">8", "Norm"], ["0", "1", "2", "3+"], ["36 months", "60 months"], ["1_2"]]
)
def test_ranges_and_codes_stay_words(table_reader, texts):
    assert list_cells(table_reader(format_table_with_column(texts * 3)).columns["x"]) == texts * 3


def test_words_among_numbers_are_an_error_whose_steps_work(table_reader):
    text = format_table_with_column([n % 17 if n % 3 else "not measured" for n in range(60)])
    with pytest.raises(DataError, match=r"line 2: column x.*'not measured'.*data\.missing"):
        table_reader(text)
    for options in ({"missing_everywhere": ("Not measured",)}, {"missing": (("X", ("not measured",)),)}):
        assert np.isnan(table_reader(text, **options).columns["x"].values).sum() == 20
    assert "x" in table_reader(text, kinds=(("x", "unused"),)).unused
    assert table_reader(text, kinds=(("x", "word"),)).columns["x"].words[:2] == ("not measured", "1")


def test_a_number_may_mark_missing_values(table_reader, tmp_path):
    parquet.write_table(pa.table({"x": [-999, -999, 2.5], "label": [0, 1, 0]}), tmp_path / "t.parquet")
    for content, name in (
        (format_table_with_column([-999, -999.0, 2.5]), "t.tsv"),
        ((tmp_path / "t.parquet").read_bytes(), "t.parquet"),
    ):
        assert list_cells(table_reader(content, name, missing_everywhere=("-999",)).columns["x"]) == pytest.approx(
            [nan, nan, 2.5], nan_ok=True
        )


def test_the_result_does_not_depend_on_where_a_chunk_ends(table_reader, monkeypatch):
    late = {"word": ["1", "2"] * 20 + ["many"], "thousands": ["1.000"] * 40 + ["2,5"], "empty": [""] * 40 + ["u"]}
    text = "\n".join(";".join(row) for row in [[*late, "label"], *zip(*late.values(), "ab" * 21, strict=False)])
    whole = list_cells_by_column(table_reader(text))
    monkeypatch.setattr(text_rows, "CHUNK_CHARS", 1)
    assert list_cells_by_column(table_reader(text)) == whole
    assert (whole["word"], whole["thousands"][0], whole["empty"][-1]) == (late["word"], 1000, "u")


@pytest.mark.sweep(quick=9)
@pytest.mark.parametrize(
    ("labels", "kept"),
    [
        (["+", "-", ""], ["+", "-"]),
        (["-", "-"], ["-", "-"]),
        (["None", "Insomnia", "N/A"], ["None", "Insomnia"]),
        (["EU", "NA", "?"], ["EU", "NA"]),
        (["ill", "well", "NA", "-"], ["ill", "well"]),
        (["0", "1", "NA", "-", "None", "1.0"], [0, 1, 1]),
        (["-1", "+1"], [-1, 1]),
        (["2.1", "2.10"], ["2.1", "2.10"]),
        (["007", "250"], ["007", "250"]),
        (["01", "1"], ["01", "1"]),
        (["9007199254740992", "9007199254740993"], ["9007199254740992", "9007199254740993"]),
        (["<=50", ">50"], ["<=50", ">50"]),
        (["TRUE", "false"], ["True", "False"]),
    ],
)
def test_labels_that_look_like_missing_values_or_numbers(table_reader, labels, kept):
    text = "x,label\n" + "\n".join(f"0.{row}5,{label}" for row, label in enumerate(labels))
    samples = table_reader(text)
    assert list_cells(samples.labels) == kept
    assert len(samples.columns["x"]) == len(kept)
    assert any("without a label" in note for note in samples.notes) == (len(kept) < len(labels))
    assert len(table_reader(text, labelled=False)) == len(labels)


@pytest.mark.sweep(quick=6)
@pytest.mark.parametrize(
    ("name", "values", "reason"),
    [
        ("n", range(5, 15), "numbers the rows"),
        ("", [5, 3, 9], "numbers the rows"),
        ("PatientID", [9001, 17, 333, 48, 52000], "ids"),
        ("subject_id", [n // 3 for n in range(200)], "ids"),
        ("case", random.Random(0).sample(range(1000, 1200), 80), "ids"),
        ("case", [n**3 for n in range(40)], "ids"),
        ("name", [f"Person {n}" for n in range(12)], "another word"),
        ("code", [f"C{n % 60}" for n in range(120)], "more than 50"),
        ("day", ["2024-01-15", "2024-01-16 08:00"] * 3, "dates"),
        ("day", ["15.01.2024", "1/16/24", "3 Mar 2024", "March 4, 2024", "8:15 PM"], "dates"),
        ("remark", ["short", "long " * 100_000], "characters"),
        ("ward_id", [1, 2, 3] * 10, None),
        ("income", random.Random(0).sample(range(10**6), 80), None),
        ("paid", random.Random(0).sample(range(10**6), 80), None),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_ids_dates_and_texts_are_left_out_with_the_reason(table_reader, name, values, reason):
    samples = table_reader(format_table_with_column(values, name=name))
    assert [reason in text for text in samples.unused.values()] == [True] * bool(reason)
    assert len(samples.columns) == 2 - bool(reason)


@pytest.mark.sweep(quick=6)
@pytest.mark.parametrize(
    ("text", "options", "names", "rows"),
    [
        ("1,2,a\n3,4,b\n", {"label": "3"}, ["1", "2"], 2),
        ("u,v,a\nu,w,b\nz,v,a\n", {"label": "3"}, ["1", "2"], 3),
        ("u,v,a\nx,w,b\n", {"label": "3", "header": False}, ["1", "2"], 2),
        ("2019,2020,kind\n1.5,2,a\n", {"label": "kind"}, ["2019", "2020"], 1),
        ("7,9,5\n1.5,2,0\n", {"label": "5", "header": True}, ["7", "9"], 1),
        ("0,1,2,3\n1.5,2,3,0\n", {"label": "4"}, ["1", "2", "3"], 1),
        ("a,a,label\n1,2,u\n", {}, ["a", "a.1"], 1),
        ('"blood \npressure",label\n1,u\n', {}, ["blood pressure"], 1),
        ("a,b,label\n", {}, ["a", "b"], 0),
        ("blood pressure\n120\n95\n", {"labelled": False}, ["blood pressure"], 2),
    ],
)
def test_names_of_columns(table_reader, text, options, names, rows):
    samples = table_reader(text, **options)
    assert (list(samples.columns), len(samples)) == (names, rows)


@pytest.mark.sweep(quick=6)
@pytest.mark.parametrize(
    ("content", "name", "message"),
    [
        (PLAIN_CSV.replace("51.5", "51,5"), "t.csv", r"line 3:.*3 cells, got 4"),
        (PLAIN_CSV + "60,Be", "t.csv", r"line 5:.*3 cells, got 2"),
        (PLAIN_CSV.replace("46", "Page 2\n46"), "t.csv", r"line 4:.*3 cells, got 1"),
        (PLAIN_CSV.replace("Bern,ill", 'Bern,"ill'), "t.csv", "line 3: a quote"),
        (PLAIN_CSV.replace("well", "w" * 200_000), "t.csv", "a class of 200,000 characters"),
        (PLAIN_CSV.replace("Zürich", "Москва").encode("cp1251"), "t.csv", 'is not UTF-8.*"CSV UTF-8"'),
        (gzip.compress(PLAIN_CSV.encode(), mtime=0)[:-12], "t.csv.gz", "cannot be read"),
        ("", "t.csv", "is empty"),
        ("version https://git-lfs.github.com/spec/v1\n", "t.parquet", "git lfs pull"),
        ("no table", "t.parquet", "read as a table"),
        (PLAIN_CSV, "t.xlsx", "read as a workbook"),
        (PLAIN_CSV, "t.xls", "save it as .xlsx"),
        ("", "t.tar.gz", "unpack it"),
        ("", "t.npz", "not an archive"),
    ],
    ids=lambda value: str(value)[-20:],
)
def test_a_file_that_cannot_be_read_gives_one_line(table_reader, content, name, message):
    with pytest.raises(DataError, match=message) as error:
        table_reader(content, name)
    assert name in str(error.value)
    assert len(str(error.value).splitlines()) == 1
    assert len(str(error.value)) < 400


def test_a_workbook_with_a_cover_sheet_a_title_and_dates(tmp_path):
    book = openpyxl.Workbook()
    book.active.append(["Exported", "today"])
    sheet = book.create_sheet("Patients")
    for row in (
        ["Ward 3"],
        [],
        ["day", *CELLS],
        *([date(2024, 1, 2), *row] for row in zip(*CELLS.values(), strict=True)),
    ):
        sheet.append(row)
    book.save(tmp_path / "t.xlsx")
    samples, _ = read_samples(tmp_path / "t.xlsx", ReadOptions())
    assert (list_cells_by_column(samples), list(samples.unused)) == (CELLS, ["day"])
    assert "only 'Patients' is read" in samples.notes[0]


@pytest.mark.parametrize(("name", "write"), [("t.parquet", parquet.write_table), ("t.feather", feather.write_feather)])
def test_the_index_of_pandas_is_no_input(tmp_path, name, write):
    table = pa.table({**CELLS, "__index_level_0__": [9, 2, 5], "bed": [7, 1, 4], "day": [date(2024, 1, 2)] * 3})
    write(table.replace_schema_metadata({"pandas": json.dumps({"index_columns": ["bed"]})}), tmp_path / name)
    samples, _ = read_samples(tmp_path / name, ReadOptions())
    assert (list_cells_by_column(samples), list(samples.unused)) == (CELLS, ["__index_level_0__", "bed", "day"])


@pytest.mark.parametrize(
    ("train", "test", "expected"),
    [([0, 1, 1], [-1, -1, -1], [1, 1, 0]), ([0, 1, 1], [0, -1, 1], [0, 1]), ([-1, 1, 1], [-1, -1, -1], [-1, -1, -1])],
)
def test_the_label_minus_one_hides_the_class_in_a_test_file(tmp_path, train, test, expected):
    for name, labels in (("train", train), ("test", test), ("validation", [1, 1, 0])):
        parquet.write_table(pa.table({"x": [0.5, 1, 2], "label": labels}), tmp_path / f"{name}-00000-of-00001.parquet")
    _, samples = read_samples(tmp_path, ReadOptions())
    assert (list_cells(samples.labels), len(samples.columns["x"])) == (expected, len(expected))


@pytest.mark.parametrize(
    ("train", "test"),
    [
        ("train.csv", "test.csv"),
        ("Training.csv", "Testing.csv"),
        ("heart_train.tsv", "heart_val.tsv"),
        ("TrainSet/a.csv", "TestSet/a.csv"),
        ("data/train/a.csv", "data/dev/a.csv"),
    ],
)
def test_tables_for_training_and_test_under_their_usual_names(tmp_path, train, test):
    for name, text in {
        train: PLAIN_CSV,
        test: "label,city,age\nill,7,20\n",
        "._train.csv": "\0",
        "README.txt": "Hi",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text, encoding="utf-8")
    sets = read_samples(tmp_path, ReadOptions())
    assert list(map(list_cells_by_column, sets)) == [CELLS, {"city": ["7"], "age": [20], "label": ["ill"]}]


def test_a_test_file_without_labels_is_no_test_set(tmp_path):
    for name, text in {
        "train": PLAIN_CSV,
        "test": "age,city\n20,Bern\n",
        "sample_submission": "id,label\n1,ill\n",
    }.items():
        (tmp_path / f"{name}.csv").write_text(text, encoding="utf-8")
    train, test = read_samples(tmp_path, ReadOptions())
    assert (list_cells_by_column(train), test) == (CELLS, None)
    unlabelled, unused = train.notes
    assert re.search(r"test\.csv.*no labels", unlabelled)
    assert "sample_submission.csv" in unused


@pytest.mark.slow
def test_a_large_table_takes_little_more_memory_than_its_numbers_and_keeps_their_digits(tmp_path):
    values = np.random.default_rng(0).normal(size=(50_000, 20)).round(6)
    values[:, 0] += 1.7e9  # float32 would keep none of the spread
    values[:, -1] = values[:, -1] > 0
    names = ",".join([*(f"c{n}" for n in range(19)), "label"])
    np.savetxt(tmp_path / "t.csv", values, "%.6f", ",", header=names, comments="")
    tracemalloc.start()
    try:
        samples, _ = read_samples(tmp_path / "t.csv", ReadOptions())
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 2 * values.size * 4
    np.testing.assert_allclose(np.stack([c.values for c in samples.columns.values()], 1), values[:, :-1], 0, 1e-6)
