"""A run that was stored without `data.person` keeps the column that 0.16 took for the person."""

import random

import pytest

from byzflow.config import config
from byzflow.config.stored_split import keep_split
from byzflow.config.upgrade.configs import complete_metadata
from tests.sites.site_files import write_site_csv
from tests.sites.site_runs import DEFAULT_KEYS


def resume(folder, *settings):
    stored = config.load(DEFAULT_KEYS, [f"data.name={folder}", "data.partition=column:file", *settings])
    return keep_split(stored, complete_metadata(stored, {"split": "person"}, {}), None).data.person


@pytest.mark.parametrize(
    ("header", "cell", "person"),
    [
        ("PatientID", lambda site, row: f"P{site}{row // 4}", "PatientID"),
        ("subject", lambda site, row: 100 * site + row // 6, "subject"),
        ("subject", lambda site, row: "abcdefghij"[row // 6], "row"),
        ("paciente", lambda site, row: f"P{site}{row // 4}", "row"),
        ("patient_id", lambda site, row: f"P{site}-{row}", "row"),
        ("client_id", lambda site, row: site, "row"),
    ],
)
def test_the_header_that_was_recognized_stays_the_person(tmp_path, header, cell, person):
    for site in range(3):
        write_site_csv(tmp_path / f"{site}.csv", 60, **{header: lambda row, site=site: cell(site, row)})
    assert resume(tmp_path) == person


@pytest.mark.parametrize(("has_own_label", "person"), [(True, "patient_id"), (False, "row")])
def test_sites_that_only_number_their_rows_keep_the_split_of_rows(tmp_path, has_own_label, person):
    rng = random.Random(0)
    columns = {"patient_id": "P{}".format, "outcome": lambda row: row % 2 if has_own_label else rng.randrange(2)}
    for site in range(3):
        write_site_csv(tmp_path / f"{site}.csv", 60 + site, **columns)
    assert resume(tmp_path) == person
