"""Data from files: tables, archives, folders of images, and LEAF's JSON."""

import json
import re
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from byzflow.config import config, schemas
from byzflow.config.data import load_split
from byzflow.config.learners import Learners
from byzflow.config.resolved import Resolved
from byzflow.errors import DataError, SpecError
from byzflow.experiments.plan import read_plan
from byzflow.learning.splits.data_files import load_file
from tests.docs.pages import ROOT, find_code_blocks

pa = pytest.importorskip("pyarrow")
pytest.importorskip("pyarrow.csv")
pytest.importorskip("pyarrow.parquet")
Image = pytest.importorskip("PIL.Image")

RNG = np.random.default_rng(0)
LABELS = RNG.integers(0, 3, 60)
FEATURES = (RNG.normal(size=(60, 2)) + 2 * LABELS[:, None]).round(1)
PIXELS = RNG.integers(0, 256, (60, 8, 8)).astype(np.uint8)
HEADER = ["height", "width", "site", "kind"]
ROWS = [
    [*map(str, row), "ABC"[place % 3], ["cat", "dog", "eel"][kind]]
    for place, (row, kind) in enumerate(zip(FEATURES, LABELS, strict=True))
]


def format_csv(separator: str = ",", rows: list[list[str]] = ROWS, header: list[str] | None = HEADER) -> str:
    return "\n".join(separator.join(row) for row in [*([header] if header else []), *rows]) + "\n"


def write_file(folder: Path, text: str | bytes, name: str = "pets.csv") -> str:
    (folder / name).write_bytes(text if isinstance(text, bytes) else text.encode())
    return str(folder / name)


DECIMAL_COMMA_ROWS = [[cell.replace(".", ",") for cell in row] for row in ROWS]


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize(
    "text",
    [
        format_csv(),
        format_csv().replace("\n", "\r\n"),
        "\ufeff" + format_csv(";", DECIMAL_COMMA_ROWS),
        format_csv("\t"),
        "Pets of 2026;;;\n\n" + format_csv(";", DECIMAL_COMMA_ROWS),
        format_csv("|"),
    ],
    ids=["plain", "windows", "german excel", "tabs", "title", "bars"],
)
def test_a_table_as_spreadsheets_save_it(tmp_path: Path, text: str | bytes) -> None:
    plain = load_file(write_file(tmp_path, format_csv(), "plain.csv"), label="kind")
    split = load_file(write_file(tmp_path, text), label="kind")
    assert split.train_x.equal(plain.train_x)
    assert split.train_y.equal(plain.train_y)
    assert (split.names, split.shape, len(split.test_y)) == (("cat", "dog", "eel"), (5,), 15)
    assert split.train_x[:, :2].mean(0).tolist() == pytest.approx([0, 0], abs=1e-6)


def test_numeric_column_names_are_read_and_row_numbers_are_dropped(tmp_path: Path) -> None:
    """As pandas saves a frame without names, with its index."""
    plain = load_file(write_file(tmp_path, format_csv(), "plain.csv"), label="kind")
    rows = [[str(place), *row] for place, row in enumerate(ROWS)]
    split = load_file(write_file(tmp_path, format_csv(rows=rows, header=["", "0", "1", "2", "kind"])), label="kind")
    assert split.train_x.equal(plain.train_x)
    assert re.search(r"not used.*numbers the rows", split.told)
    for name, order in {"train": ROWS[:40], "test": ROWS[:39:-1]}.items():  # the test set is in another order
        (tmp_path / "sets" / name).mkdir(parents=True)
        numbered = [[str(ROWS.index(row)), *row] for row in order]
        parquet = pa.csv.read_csv(pa.BufferReader(format_csv(rows=numbered, header=["id", *HEADER]).encode()))
        pa.parquet.write_table(parquet, tmp_path / "sets" / name / "0.parquet")
    assert load_file(str(tmp_path / "sets"), label="kind").shape == (5,)


def test_missing_values_are_reported(tmp_path: Path) -> None:
    rows = [["?", *ROWS[0][1:]], ["", *ROWS[1][1:]], [*ROWS[2][:3], ""], *ROWS[3:]]
    rows = [[f"n{place}", *row] for place, row in enumerate(rows)]
    split = load_file(write_file(tmp_path, format_csv(rows=rows, header=["name", *HEADER])), label="kind")
    assert len(split.train_y) + len(split.test_y) == 59
    assert split.train_x.isfinite().all()
    for part in (
        "59 samples of 5 numbers, 3 classes: cat, dog, eel",
        "1 rows without a label",
        "2 missing values",
        "column name: not used",
    ):
        assert part in split.told


def test_parquet_without_names_of_columns_and_with_images(tmp_path: Path) -> None:
    from pyarrow import parquet

    def encode_png(pixels: Any) -> bytes:
        file = BytesIO()
        Image.fromarray(pixels).save(file, "PNG")
        return file.getvalue()

    images = pa.table({"image": [{"bytes": encode_png(pixels), "path": None} for pixels in PIXELS], "label": LABELS})
    parquet.write_table(images, tmp_path / "images.parquet")
    split = load_file(str(tmp_path / "images.parquet"))
    assert split.shape == (1, 8, 8)
    assert (split.train_x.min(), split.train_x.max()) == (0, 1)
    headless = load_file(write_file(tmp_path, format_csv(header=None)), label="4")
    assert headless.names == ("cat", "dog", "eel")


@pytest.mark.parametrize("form", ["{}/{}.parquet", "{}-0000{}-of-00002.parquet"])
def test_words_are_the_same_inputs_in_each_file_and_in_the_test_set(tmp_path: Path, form: str) -> None:
    """The files have other words, in another order. A column of words that the test set lacks is zeros there."""
    from pyarrow import parquet

    def write_parquet(name: str, colours: list[str], sites: list[str]) -> None:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        rows = {"colour": colours, "size": [float(len(colour)) for colour in colours], "site": sites, "label": colours}
        parquet.write_table(pa.table(rows), tmp_path / name)

    write_parquet(form.format("train", 0), ["red", "blue"] * 4, ["a"] * 8)
    write_parquet(form.format("train", 1), ["green", "red"] * 4, ["b"] * 8)
    write_parquet(form.format("test", 0), ["blue", "red"] * 4, ["a"] * 8)
    split = load_file(str(tmp_path), label="label", column="site")
    assert split.groups is not None
    assert split.groups.bincount().tolist() == [8, 8]
    inputs = {name: split.train_x[split.train_y == kind][0] for kind, name in enumerate(split.names)}
    assert len({tuple(row.tolist()) for row in inputs.values()}) == 3
    for x, y in zip(split.test_x, split.test_y, strict=True):
        assert x.equal(inputs[split.names[int(y)]])
    parquet.write_table(pa.table({"colour": ["red"] * 4, "label": ["red"] * 4}), tmp_path / form.format("test", 0))
    with pytest.raises(DataError, match=r"test.*no numbers.*'size'"):
        load_file(str(tmp_path), label="label")


def test_mismatched_arrays_and_infinite_values_are_reported(tmp_path: Path) -> None:
    np.savez(tmp_path / "short.npz", x=FEATURES, y=LABELS[:50])
    with pytest.raises(DataError, match=r"60 samples.*50 labels"):
        load_file(str(tmp_path / "short.npz"))
    np.savez(tmp_path / "sites.npz", x=FEATURES, y=LABELS, site=np.zeros(7))
    with pytest.raises(DataError, match=r"7 values.*site.*60 labels"):
        load_file(str(tmp_path / "sites.npz"), column="site")
    infinite = FEATURES.copy()
    infinite[3, 0] = np.inf
    np.savez(tmp_path / "inf.npz", x=infinite, y=LABELS)
    split = load_file(str(tmp_path / "inf.npz"))
    assert re.search(r"1 missing.*mean", split.told)
    assert split.train_x[:, 0].std() > 0.5
    np.savez(tmp_path / "series.npz", x=infinite[:, :, None], y=LABELS)
    with pytest.raises(DataError, match="missing or infinite values"):
        load_file(str(tmp_path / "series.npz"))


def test_archives_of_numpy(tmp_path: Path) -> None:
    np.savez(tmp_path / "keras.npz", x_train=PIXELS[:40], y_train=LABELS[:40], x_test=PIXELS[40:], y_test=LABELS[40:])
    np.savez(tmp_path / "one.npz", images=PIXELS, labels=LABELS[:, None], hospital=np.arange(60) % 4)
    split = load_file(str(tmp_path / "keras.npz"))
    assert split.train_y.tolist() == LABELS[:40].tolist()
    assert (split.shape, len(split.test_y)) == ((1, 8, 8), 20)
    divided = load_file(str(tmp_path / "one.npz"), column="hospital")
    assert divided.groups is not None
    assert len(divided.groups.unique()) == 4


def test_image_folders_are_read_and_grouped_by_site(tmp_path: Path) -> None:
    for place, (pixels, kind) in enumerate(zip(PIXELS, LABELS, strict=True)):
        folder = tmp_path / "photos" / "AB"[place % 2] / str(kind)
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).resize((8 + (place == 0), 8)).save(folder / f"{place}.png")
    (tmp_path / "photos" / "Thumbs.db").write_text("of Windows")
    split = load_file(str(tmp_path / "photos"), column="folder")
    assert split.shape == (1, 32, 32)
    assert split.groups is not None
    assert re.search(r"2 sizes.*32 x 32", split.told)
    (folder / "cut.png").write_bytes((folder / f"{place}.png").read_bytes()[:60])
    with pytest.raises(DataError, match=r"cut\.png is"):
        load_file(str(tmp_path / "photos"))


def test_leaf_keeps_its_users(tmp_path: Path) -> None:
    users = {
        f"writer {place}": {"x": FEATURES[place::6].tolist(), "y": LABELS[place::6].tolist()} for place in range(6)
    }
    text = json.dumps({"users": list(users), "num_samples": [10] * 6, "user_data": users})
    write_file(tmp_path, text, "leaf.json")
    file = write_file(
        tmp_path, "[data]\nname = 'leaf.json'\npartition = 'column:user'\n[nodes]\ncount = 3\n", "run.toml"
    )
    settings = config.load(file)
    learners = Learners.load(Resolved(settings, schemas.resolve_topology(settings)))
    assert learners.split.groups is not None
    assert len(learners.split.groups.unique()) == 6
    assert sum(learners.samples.values()) == len(learners.split.train_y) == 45
    with pytest.raises(SpecError, match=r"6 parts.*7 nodes"):
        Learners.load(Resolved(config.load(file, ["nodes.count=7"]), "star"))


@pytest.mark.parametrize(
    ("text", "label", "message"),
    [
        (format_csv(), "", "which column has the classes"),
        (format_csv(), "kinds", "did you mean kind"),
        ("a,y\n" + "\n".join(f"{k},{k * 7}" for k in range(50)), "", "50 different labels"),
    ],
    ids=["no label", "misspelt", "regression"],
)
def test_unusable_data_raise_an_error(tmp_path: Path, text: str | bytes, label: str, message: str) -> None:
    with pytest.raises(DataError, match=message):
        load_file(write_file(tmp_path, text), label=label)


def test_settings_that_need_a_file(tmp_path: Path) -> None:
    for override, message in (
        ("data.label=kind", r"data.label: kind.*column"),
        ("data.partition=column:site", r"data.partition: site.*column"),
        ("data.name=nowhere.csv", "data.name: there is no file"),
    ):
        with pytest.raises(SpecError, match=message):
            load_split(config.load(write_file(tmp_path, "nodes.count = 4", "run.toml"), [override]))


def test_other_data_in_the_same_file_are_another_run(tmp_path: Path) -> None:
    from byzflow.experiments import identity

    write_file(tmp_path, format_csv())
    sweep = write_file(
        tmp_path,
        "[data]\nname = 'pets.csv'\nlabel = 'kind'\nperson = 'row'\n[sweep.each]\n'training.lr' = [0.1]\n",
        "s.toml",
    )
    first = read_plan(sweep).runs[0].id
    write_file(tmp_path, format_csv(rows=ROWS[1:]))
    identity.hash_data.cache_clear()
    assert read_plan(sweep).runs[0].id != first


def test_an_own_model_learns_the_width_of_a_table(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (block,) = find_code_blocks((ROOT / "docs" / "configuration.md").read_text(), "python")
    write_file(tmp_path, block.text + "def wrong():\n    return nn.Linear(9, 3)\n", "model_of_the_page.py")
    monkeypatch.syspath_prepend(tmp_path)
    write_file(tmp_path, format_csv(), "widths.csv")
    file = write_file(tmp_path, "[data]\nname = 'widths.csv'\nlabel = 'kind'\nperson = 'row'\n", "run.toml")

    def load_learners(name: str) -> Learners:
        return Learners.load(Resolved(config.load(file, [f"model.name=model_of_the_page:{name}"]), "star"))

    with caplog.at_level("INFO", "byzflow.data"), pytest.raises(SpecError, match="gives no model"):
        load_learners("wrong")
    assert "samples of 5 numbers, 3 classes" in caplog.text
    assert load_learners("net").makers[0]().get_parameters().equal(load_learners("net").makers[1]().get_parameters())
    with caplog.at_level("INFO", "byzflow.data"):
        Learners.load(Resolved(config.load(file, ["nodes.count=2"]), "star"))
    assert caplog.text.count("samples of 5 numbers") == 1
