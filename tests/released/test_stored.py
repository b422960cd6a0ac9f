"""Each file that users stored with a released state is unchanged, opens, and gives the same values."""

import base64
import contextlib
import gzip
import json
import logging
import pickle
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.engine.passes.with_c.kernels import SUM_ORDER
from byzflow.experiments.identity import hash_module_source
from tests.preloaded import LIGHTNING, preloaded_python
from tests.released.archives import (
    DIGESTS,
    MEANINGS,
    PAGES,
    STORED,
    is_stored_file,
    list_digests,
    list_files,
    make_unpacked_copy,
    pack_record,
    unpack_record,
)
from tests.released.changes import check_figures
from tests.released.record import PICKLES, TEMPLATE, find_local_paths, write_record
from tests.released.releases import FOLDER, LATEST_RELEASE, PACKED, RELEASES, import_program
from tests.tiers import weekly_except

WITH_OPENER = [release for release in RELEASES if release != "843d8bb"]  # test_formats.py opens the files of that one
IN_ONE_PROCESS = ("sweep", "run", "flower")
WITH_PROCESSES = ("node", "config", "lightning")


@pytest.mark.parametrize("release", RELEASES)
def test_no_file_of_a_release_has_changed(release: str) -> None:
    assert list_digests(FOLDER / release).splitlines() == (FOLDER / release / DIGESTS).read_text().splitlines()


@pytest.mark.parametrize("release", RELEASES)
def test_all_stored_files_are_in_the_archive(release: str) -> None:
    assert not [name for name in list_files(PACKED / release) if is_stored_file(name, release == LATEST_RELEASE)]


def test_a_packed_record_can_grow_and_the_tests_then_get_a_new_copy(tmp_path: Path) -> None:
    record = tmp_path / "records" / "1.0"
    files = {"make.py": b"pass", "run/.kept/0": b"\x00\xff\r\n", "run/later.db": b""}
    for count, (name, content) in enumerate(files.items(), start=1):
        (record / name).parent.mkdir(parents=True, exist_ok=True)
        (record / name).write_bytes(content)
        pack_record(record)
        assert {path.name for path in record.iterdir()} == {"make.py", STORED}
        copy = make_unpacked_copy(record.parent, tmp_path / "cache") / "1.0"
        assert [(name, (copy / name).read_bytes()) for name in list_files(copy)] == list(files.items())[:count]


def invoke_cli_in_folder(folder: Path, *words: str) -> str:
    with contextlib.chdir(folder):
        result = CliRunner().invoke(group, words, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def drop_verdict_sentences(values: Any) -> Any:
    """Return recorded values without the sentences of verdicts, which no release promises."""
    if not isinstance(values, dict):
        return values
    if "findings" not in values:
        return {key: drop_verdict_sentences(value) for key, value in values.items()}
    fields = {key: value for key, value in values.items() if key not in ("advice", "lines", "checks")}
    if "entries" in fields:
        fields["entries"] = [{key: item[key] for key in item.keys() - {"assessment"}} for item in values["entries"]]
    return fields | {"findings": [{key: item[key] for key in ("participant", "kind")} for item in values["findings"]]}


def unload_user_modules() -> None:
    hash_module_source.cache_clear()
    for name in ("app", "own_model"):
        sys.modules.pop(name, None)


@pytest.fixture
def isolated_imports(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Undo what an opener changes: each release has modules with these names."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    level = logging.getLogger("flwr").level
    unload_user_modules()
    yield
    unload_user_modules()
    logging.getLogger("flwr").setLevel(level)


@pytest.mark.medium
@pytest.mark.usefixtures("isolated_imports")
@pytest.mark.parametrize("part", IN_ONE_PROCESS)
@pytest.mark.parametrize("release", WITH_OPENER)
def test_files_give_the_same_values(release: str, part: str, tmp_path: Path) -> None:
    opener = import_program(FOLDER / release / "open_all.py")
    assert {*opener.PARTS} == {*IN_ONE_PROCESS, *WITH_PROCESSES}
    folder = shutil.copytree(FOLDER / release / part, tmp_path / part)
    if (release, part) == ("085cdee", "flower"):  # the step of the upgrade notes
        file = folder / "run_config.toml"
        file.write_text(file.read_text().replace("\ncheckpoint =", "\nrobust-checkpoint ="))
        opener = import_program(TEMPLATE / "open_all.py")
    opener.byzflow = invoke_cli_in_folder
    sys.path.append(str(folder))  # as the command does with its working folder
    values = opener.PARTS[part](folder)
    expected = json.loads((FOLDER / release / "expected.json").read_text(encoding="utf-8"))[part]
    check_figures(f"{release} open_all {part}", drop_verdict_sentences(expected), values, opener.differences)


def run_open_all_script(record: Path, *parts: str) -> None:
    command = [preloaded_python(LIGHTNING), "-B", record / "open_all.py", *parts]
    result = subprocess.run(command, capture_output=True, text=True, timeout=550)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("release", weekly_except(WITH_OPENER, ["7c9663f", "0.3.0", LATEST_RELEASE]))
def test_files_of_nodes_and_ranks_give_the_same_values(release: str, tmp_path: Path, subtests) -> None:
    copy = shutil.copytree(FOLDER / release, tmp_path / release, copy_function=shutil.copyfile)
    star = copy / "config" / "star.toml"
    if "\nperson =" not in star.read_text():  # the changelog's step for a new run on a table
        star.write_text(star.read_text().replace("\nlabel =", '\nperson = "row"\nlabel ='))
    run_open_all_script(copy, "--write", *WITH_PROCESSES)
    recorded, actual = (json.loads((folder / "expected.json").read_text()) for folder in (FOLDER / release, copy))
    for key in "reader", "screening", "person":  # the file sets none: two are removed, and the step adds the third
        recorded["config"]["star.toml"].get("data", {}).pop(key, None)
    compare = import_program(FOLDER / release / "open_all.py").differences
    for part in WITH_PROCESSES:
        with subtests.test(part):
            check_figures(f"{release} open_all {part}", recorded[part], actual[part], compare)


def test_a_path_of_this_machine_is_found_in_files_and_pickles(tmp_path: Path) -> None:
    (tmp_path / "absolute.jsonl").write_text(json.dumps({"kept_folder": str(tmp_path / "run")}))
    (tmp_path / "relative.jsonl").write_text(json.dumps({"kept_folder": "run"}))
    pickles = {"config": [base64.b64encode(pickle.dumps(str(FOLDER))).decode(), None]}
    (tmp_path / PICKLES).write_bytes(gzip.compress(json.dumps(pickles).encode()))
    assert find_local_paths(tmp_path) == ["absolute.jsonl", f"{PICKLES}: config"]


@pytest.mark.weekly
@pytest.mark.slow
def test_a_new_record_is_complete_and_is_written_once(tmp_path: Path) -> None:
    record = tmp_path / "9.9.9"
    write_record(record, preloaded_python(LIGHTNING))
    assert not (record / PICKLES).exists()
    unpack_record(record)
    assert json.loads((record / "expected.json").read_text()).keys() == {*IN_ONE_PROCESS, *WITH_PROCESSES}
    assert "byzflow.aggregate(f)" in json.loads((record / "interface.json").read_text())["interface"]
    digests = (record / DIGESTS).read_text()
    assert digests == list_digests(record)
    for name in (PAGES, "sweep/small.db", "flower/audit.jsonl", "lightning/ddp.ckpt", "lightning/faults.jsonl"):
        assert f"  {name}\n" in digests
    for name in ("flower_apps.json", "slow_ranks.json", "stored_pickles/module.pt", "slow_keys/server/own.key"):
        assert f"  {MEANINGS}/{name}\n" in digests
    for name in ("stored_tables/linear.safetensors", "stored_verdicts/long/federation.safetensors.history"):
        assert f"  {MEANINGS}/{name}\n" in digests
    assert json.loads((record / "run/ledger/server.jsonl").read_text().splitlines()[-1])["order"] == SUM_ORDER
    assert '"sizes"' in (record / "run/sized_ledger/server.jsonl").read_text()
    assert "  held_objects.json.gz\n" in digests
    assert "byzflow.errors:SpecError" in dict(json.loads((tmp_path / "classes.json").read_text()))
    run_open_all_script(record, "run")
    with pytest.raises(SystemExit, match="raise the version first"):
        write_record(record)
