"""Synthetic patient rows, and the descriptions that sites claim for them."""

import math
from typing import Any

import numpy as np
from msgspec.structs import replace

from byzflow.learning.description.inference import describe_site
from byzflow.learning.description.schema import Description, Input
from byzflow.learning.description.screening import Screen
from byzflow.learning.samples import Numbers, ReadOptions, Samples, Words

Row = dict[str, Any]
COLUMNS = ("age", "pulse", "smoker", "ward")


def make_patient_rows(seed: int, count: int = 30) -> list[Row]:
    rng = np.random.default_rng(seed)
    return [
        {
            "age": rng.normal(50 + seed % 7, 10),
            "pulse": math.nan if row % 7 == 0 else rng.normal(80, 5),
            "smoker": ("no", "yes", "former")[row % 3],
            "ward": ("A", "B", "C", "D")[row % 4],
            "outcome": ("well", "mild", "severe")[row // 3 % 3],
        }
        for row in range(count)
    ]


def as_samples(rows: list[Row], names: Any = COLUMNS) -> Samples:
    def make_column(name: str) -> Numbers | Words:
        cells = [row[name] for row in rows]
        return Words.from_cells(cells) if isinstance(cells[0], str) else Numbers(np.array(cells))

    return Samples(make_column("outcome"), "outcome", {name: make_column(name) for name in names})


def describe_rows(rows: list[Row], names: Any = COLUMNS) -> Description:
    samples = as_samples(rows, names)
    return describe_site(samples, None, None, Screen(samples, ReadOptions()))


def replace_column(description: Description, name: str, **fields: Any) -> Description:
    columns = (replace(column, **fields) if column.name == name else column for column in description.columns)
    return replace(description, columns=tuple(columns))


def get_column(description: Description, name: str) -> Input:
    return next(column for column in description.columns if column.name == name)


HONEST_CLAIMS = [describe_rows(make_patient_rows(seed)) for seed in range(3)]
