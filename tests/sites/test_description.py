"""The description of the data: the encoding by it, and the one that sites agree on despite false claims."""

from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from byzflow.errors import DataError
from byzflow.learning.description.claims import merge_claims
from byzflow.learning.description.encoding import encode_inputs, encode_labels
from byzflow.learning.description.schema import Array, Description, Input, Label
from tests.sites.site_claims import (
    COLUMNS,
    HONEST_CLAIMS,
    Row,
    as_samples,
    describe_rows,
    get_column,
    make_patient_rows,
    replace_column,
)


def encode_rows(description: Description, rows: list[Row], names: Any = COLUMNS) -> list[tuple[Any, ...]]:
    samples = as_samples(rows, names)
    inputs, labels = encode_inputs(description, samples)[0], encode_labels(description.label, samples.labels)[0]
    return [(*x, y) for x, y in zip(inputs.tolist(), labels.tolist(), strict=True)]


@pytest.mark.medium
@settings(max_examples=40, deadline=None, derandomize=True)
@given(
    seed=st.integers(0, 1000),
    f=st.integers(0, 1),
    site=st.integers(0, 3),
    order=st.permutations(range(30)),
    names=st.permutations(COLUMNS),
    taken=st.sampled_from(["former", "no", "A", "severe", "mild"]),
)
def test_each_row_is_encoded_as_before(seed: int, f: int, site: int, order: Any, names: Any, taken: str) -> None:
    """One site shuffles its rows and columns, and then loses a word or a class."""
    sites = [make_patient_rows(seed + other) for other in range(4)]
    others = [describe_rows(rows) for other, rows in enumerate(sites) if other != site]
    description = merge_claims([describe_rows(rows) for rows in sites], f)
    before = encode_rows(description, sites[site])

    shuffled = [sites[site][row] for row in order]
    assert merge_claims([describe_rows(shuffled, names), *others], f) == description
    assert encode_rows(description, shuffled, names) == [before[row] for row in order]

    kept_rows = [row for row in order if taken not in sites[site][row].values()]
    fewer = [sites[site][row] for row in kept_rows]
    assert encode_rows(description, fewer, names) == [before[row] for row in kept_rows]
    agreed_anew = merge_claims(
        [describe_rows(fewer, names), *others], f
    )  # other rows have other means, and the same words
    assert [row[2:] for row in encode_rows(agreed_anew, fewer, names)] == [before[row][2:] for row in kept_rows]


@pytest.mark.parametrize(("centre", "scale"), [(1e100, 1e100), (-1e100, 0.0), (50.0, 1e-300), (None, None)])
def test_a_false_claim_leaves_the_scale_among_the_honest_ones(centre: Any, scale: Any) -> None:
    age = get_column(
        merge_claims([*HONEST_CLAIMS, replace_column(HONEST_CLAIMS[0], "age", centre=centre, scale=scale)], 1), "age"
    )
    honest = [get_column(site, "age") for site in HONEST_CLAIMS]
    assert min(site.centre for site in honest) <= age.centre <= max(site.centre for site in honest)
    assert min(site.scale for site in honest) <= age.scale <= 1.1 * max(site.scale for site in honest)


def test_a_false_claim_never_makes_the_inputs_of_a_rare_column_large() -> None:
    empty = [replace_column(site, "age", centre=None, scale=None) for site in HONEST_CLAIMS[1:]]
    description = merge_claims(
        [HONEST_CLAIMS[0], *empty, replace_column(HONEST_CLAIMS[0], "age", centre=-1e6, scale=0.0)], 1
    )
    assert max(abs(row[0]) for row in encode_rows(description, make_patient_rows(0))) < 2


def test_a_false_claim_does_not_blow_up_the_width() -> None:
    words = tuple(f"w{number}" for number in range(2000))
    columns = tuple(Input(name=word, kind="number", centre=0.0, scale=1.0) for word in words)
    false_claim = replace_column(
        replace_column(HONEST_CLAIMS[0], "smoker", words=words), "age", kind="word", words=words
    )
    false_claim = replace(false_claim, label=Label(classes=words), columns=(*false_claim.columns, *columns, *columns))
    honest = merge_claims(HONEST_CLAIMS, 1)
    for lie in (
        false_claim,
        Description(label=Label(centre=0.0, scale=1.0), array=Array(shape=(9999,), low=0, high=1)),
    ):
        description = merge_claims([*HONEST_CLAIMS, lie], 1)
        assert (description.shape, description.label) == (honest.shape, honest.label) == ((9,), honest.label)


def test_a_word_and_a_class_of_one_site_count() -> None:
    rows = make_patient_rows(3)
    rows[0] |= {"smoker": "pipe", "outcome": "dead"}
    description = merge_claims([*HONEST_CLAIMS, describe_rows(rows)], 1, trusted_classes=["unborn"])
    assert "pipe" in get_column(description, "smoker").words
    assert description.label.classes == ("dead", "mild", "severe", "unborn", "well")


def test_sites_may_spell_words_codes_and_names_differently() -> None:
    rows = [row | {"ward": float(place % 2), "outcome": place % 2} for place, row in enumerate(make_patient_rows(0))]
    other = [
        {"Age": row["age"], "smoker": row["smoker"].upper(), "ward": str(row["ward"]), "outcome": f"{row['outcome']}.0"}
        for row in rows
    ]
    names, other_names = ("age", "smoker", "ward"), ("Age", "smoker", "ward")
    description = merge_claims(
        [describe_rows(rows, names), describe_rows(other, other_names), describe_rows(other, other_names)], 0
    )
    assert description.shape == (6,)
    assert encode_rows(description, rows, names) == encode_rows(description, other, other_names)


def test_a_column_that_is_constant_at_each_site_keeps_its_spread() -> None:
    sites = [replace_column(site, "age", centre=10.0 * place, scale=0.0) for place, site in enumerate(HONEST_CLAIMS)]
    assert get_column(merge_claims(sites, 0), "age").scale == pytest.approx(np.std([0, 10, 20]), rel=1e-3)
    sites = [replace_column(site, "age", centre=0.1, scale=0.0) for site in HONEST_CLAIMS]
    assert get_column(merge_claims(sites, 0), "age").kind == "unused"


def test_images_get_an_honest_size_and_range() -> None:
    def make_image_claim(shape: tuple[int, ...], high: float) -> Description:
        return Description(label=HONEST_CLAIMS[0].label, array=Array(shape=shape, low=0, high=high, images=True))

    claims = [
        make_image_claim((1, 8, 8), 3000),
        make_image_claim((3, 16, 12), 3700),
        make_image_claim((3, 32, 32), 4095),
        make_image_claim((99, 9999, 1), 1e9),
    ]
    assert merge_claims(claims, 1).array == Array(shape=(3, 16, 8), low=0, high=4095, images=True)


def test_one_class_at_all_sites_is_an_error() -> None:
    with pytest.raises(DataError, match="only the class 'well'"):
        merge_claims([replace(site, label=Label(classes=("well",))) for site in HONEST_CLAIMS], 0)


@pytest.mark.parametrize(
    "text",
    [b"", b"\xff", b"[" * 100_000, b'{"label": {"centre": 1e999}}', b'{"label": {"scale": -1}}', b'{"label": 1}'],
    ids=["empty", "bytes", "deep", "infinite", "negative", "type"],
)
def test_a_malformed_claim_is_a_data_error(text: bytes) -> None:
    with pytest.raises(DataError, match="malformed description"):
        Description.from_json(text)
