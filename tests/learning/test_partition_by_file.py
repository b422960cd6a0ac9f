"""`column:file` makes each table of a folder one part of the data."""

from pathlib import Path

import pyarrow as pa
import pytest
from pyarrow import parquet

from byzflow.learning.readers.dispatch import read_samples
from byzflow.learning.samples import ReadOptions


def read_sample_file_groups(folder: Path) -> list[str]:
    groups = read_samples(folder, ReadOptions(group="file"))[0].groups
    assert groups is not None
    return groups.tolist()


@pytest.mark.parametrize(
    ("files", "names"),
    [
        (("north.csv", "south.csv"), ("north", "south")),
        (("north/data.csv", "south/data.csv"), ("north/data", "south/data")),
        (("data.csv", "data.dat"), ("data.csv", "data.dat")),
    ],
)
def test_each_row_with_a_label_has_its_file(files: tuple[str, str], names: tuple[str, str], tmp_path: Path) -> None:
    for file, text in zip(files, ("x,label\n1.5,a\n2.5,\n0.5,b\n", "label,x\nb,3.5\n"), strict=True):
        (tmp_path / file).parent.mkdir(exist_ok=True)
        (tmp_path / file).write_text(text)
    assert read_sample_file_groups(tmp_path) == [names[0], names[0], names[1]]


def test_parquet_files_are_parts_too(tmp_path: Path) -> None:
    parquet.write_table(pa.table({"x": [1.5, 2.5, 0.5], "label": ["a", None, "b"]}), tmp_path / "north.parquet")
    parquet.write_table(pa.table({"x": [3.5], "label": ["b"]}), tmp_path / "south.parquet")
    assert read_sample_file_groups(tmp_path) == ["north", "north", "south"]


def test_a_column_called_file_keeps_its_meaning(tmp_path: Path) -> None:
    (tmp_path / "north.csv").write_text("x,file,label\n1.5,old,a\n0.5,new,b\n")
    assert read_sample_file_groups(tmp_path) == ["old", "new"]
