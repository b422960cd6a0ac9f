"""Tables whose values do not all stand in plain cells: folders of Parquet, merged cells, and text in workbooks."""

from pathlib import Path
from typing import Any

import openpyxl
import pyarrow as pa
import pytest
from pyarrow import parquet

from byzflow.learning.readers.dispatch import read_samples
from byzflow.learning.samples import Column, ReadOptions, Samples, Words


def list_cells(column: Column) -> list[Any]:
    return [[*column.words, None][code] for code in column.codes] if isinstance(column, Words) else [*column.values]


def write_and_read_workbook(folder: Path, rows: list[list[Any]], *merged: str, decimal: str = "") -> Samples:
    book = openpyxl.Workbook()
    sheet = book.create_sheet()  # not the first one
    for row in rows:
        sheet.append(row)
    for cells in merged:
        sheet.merge_cells(cells)
    book.save(folder / "table.xlsx")
    return read_samples(folder / "table.xlsx", ReadOptions(decimal=decimal))[0]


@pytest.mark.parametrize("ending", ["csv", "parquet"])
def test_names_of_several_files_match_in_any_letter_case(tmp_path: Path, ending: str) -> None:
    for name, table in (("a", {"age": [30], "label": ["no"]}), ("b", {"Label": ["yes"], "AGE": [70]})):
        if ending == "csv":
            (tmp_path / f"{name}.csv").write_text(",".join(table) + "\n" + ",".join(str(c) for [c] in table.values()))
        else:
            parquet.write_table(pa.table(table), tmp_path / f"{name}.parquet")
    samples, _ = read_samples(tmp_path, ReadOptions())
    assert (list_cells(samples.columns["age"]), list_cells(samples.labels)) == ([30, 70], ["no", "yes"])


def test_folders_of_parquet_files_are_columns(tmp_path: Path) -> None:
    root = tmp_path / "above=data"
    cells = {"x": [0.5, 1.5, 2.5, 3.5], "site": ["a/b c", None, "west", "west"], "year": [2020, 2024, 2020, 2020]}
    parquet.write_to_dataset(pa.table(cells | {"label": [0, 1, 0, 1]}), root, partition_cols=["site", "year"])
    samples, _ = read_samples(root, ReadOptions())
    cells["year"] = [*map(str, cells["year"])]
    assert sorted(zip(*map(list_cells, samples.columns.values()), strict=True)) == [*zip(*cells.values(), strict=True)]
    assert [*read_samples(root, ReadOptions(group="year"))[0].columns] == ["x", "site"]


def test_a_merged_cell_counts_in_each_of_its_rows(tmp_path: Path) -> None:
    rows = [["Study"], [], ["ward", "x", "label"], ["A", 1.5, "no"], [None, 7], [None, 3, "yes"], [None, 9, "no"]]
    samples = write_and_read_workbook(tmp_path, rows, "A1:C2", "A4:A6", "C4:C5")
    assert list_cells(samples.columns["ward"]) == ["A", "A", "A", None]
    assert list_cells(samples.labels) == ["no", "no", "yes", "no"]


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(("rate", "decimal", "pay"), [("0,16", "", 58160), (0.16, ",", 58160), (0.16, "", 58.16)])
def test_text_in_a_workbook_follows_the_decimal_mark(tmp_path: Path, rate: Any, decimal: str, pay: float) -> None:
    rows = [["pay", "rate", "label"], ["58.160", rate, "no"], [2.125, 0.5, "yes"]]
    samples = write_and_read_workbook(tmp_path, rows, decimal=decimal)
    assert list_cells(samples.columns["pay"]) == [pay, 2.125]
    assert "58.160 is read as" in samples.notes[-1]
