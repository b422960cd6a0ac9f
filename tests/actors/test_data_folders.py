"""The runs of a peer read only the data folders of an actor server."""

import pytest

from byzflow.actors import data_folders
from byzflow.actors.peer_process import PeerLimits
from byzflow.actors.tcp import ActorServer
from byzflow.common.dotted_keys import flatten_keys
from byzflow.config.config import PATH_KEYS, Config
from byzflow.errors import ActorError, SpecError
from byzflow.experiments.identity import extract_settings
from byzflow.experiments.trainer import train_for_peer
from byzflow.transport.wire import Limits

TABLE = "x,label\n" + "".join(f"{row % 7}.5,{row % 2}\n" for row in range(40))


@pytest.fixture
def server_folder(tmp_path, monkeypatch):
    """A working folder with open/ and private/. A worker of this process may read only open/."""
    for folder in ("open", "open-not", "private"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "table.csv").write_text(TABLE)
    (tmp_path / "open/edges.txt").write_text("0 1\n1 2\n2 0\n")
    (tmp_path / "open/nested/deep").mkdir(parents=True)
    links = {"inner.csv": "table.csv", "outer.csv": "../private/table.csv", "out": "../private"}
    links |= {"nested/deep/table.csv": "../../../private/table.csv", "nested/loop": "."}
    for name, target in links.items():
        (tmp_path / "open" / name).symlink_to(target)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(data_folders, "_folders", None)
    folders = data_folders.resolve_data_folders(["open"])
    PeerLimits((), Limits(), 1 << 20, 1 << 30, 3600.0, 0.0, 1, 5.0, folders).make_worker("worker")
    return tmp_path


def train_and_get_error(settings):
    """Return the error of a small run with these dotted keys."""
    config = {"federation": {"rounds": 1}, "nodes": {"count": 3}, "model": {"name": "softmax"}}
    if settings.get("data.name", "").endswith(".csv"):
        config["data"] = {"person": "row"}
    for key, value in settings.items():
        section, name = key.split(".")
        config.setdefault(section, {})[name] = value
    _, _, error = train_for_peer(config)
    return error


@pytest.mark.sweep(quick=6)
@pytest.mark.parametrize("key", ["data.name", "data.description", "federation.topology"])
@pytest.mark.parametrize(
    "path",
    [
        "{host}/private/table.csv",
        "private/table.csv",
        "open/../private/table.csv",
        "open-not/table.csv",
        "open/outer.csv",
        "open/out/table.csv",
        "open/nested/deep/table.csv",
    ],
)
def test_a_file_outside_is_refused_alike_whether_it_exists_or_not(server_folder, key, path):
    with pytest.raises(SpecError, match=f"{key}:.*not let clients read") as existing:
        train_and_get_error({key: path.format(host=server_folder)})
    for folder in ("private", "open-not"):
        (server_folder / folder / "table.csv").unlink()
        (server_folder / folder).rmdir()
    with pytest.raises(SpecError) as missing:
        train_and_get_error({key: path.format(host=server_folder)})
    assert str(existing.value) == str(missing.value)


@pytest.mark.parametrize("name", ["private", "missing", "", ".", "open/nested", "*/table.csv", "mnist", "CIFAR-10"])
def test_a_folder_outside_or_with_a_link_that_leads_out_is_refused(server_folder, name):
    with pytest.raises(SpecError, match="does not let clients read"):
        train_and_get_error({"data.name": name})


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    "settings",
    [
        {"data.name": "open/table.csv", "federation.topology": "open/edges.txt"},
        {"data.name": "open/inner.csv", "federation.topology": "erdos_renyi:0.99"},
        {"data.name": "private/../open/table.csv"},
        {"data.name": "missing/../open/table.csv"},
    ],
)
def test_a_file_inside_is_read(server_folder, settings):
    assert train_and_get_error(settings) == ""


def test_a_folder_with_the_name_of_a_data_set_is_read_only_if_it_is_allowed(server_folder):
    (server_folder / "Synthetic").mkdir()
    (server_folder / "Synthetic/table.csv").write_text("not a table")
    assert train_and_get_error({"data.name": "Synthetic"}) == ""
    data_folders.set_data_folders(data_folders.resolve_data_folders("Synthetic"))
    assert "Synthetic" in train_and_get_error({"data.name": "Synthetic"})


def test_each_key_with_a_path_is_checked_or_dropped():
    kept = dict(flatten_keys(extract_settings(Config())))
    others = ("data.root", "metrics.file", "metrics.monitors", "nodes.backend")
    assert [key for key in (*PATH_KEYS, *others) if key in kept] == ["data.description"]


def test_by_default_a_server_reads_only_its_working_directory(server_folder, monkeypatch):
    monkeypatch.chdir("open")
    ActorServer("tcp://127.0.0.1:0")._peer_limits.make_worker("worker")
    assert train_and_get_error({"data.name": "table.csv"}) == ""
    for name in ("../private/table.csv", str(server_folder / "private/table.csv"), "outer.csv"):
        with pytest.raises(SpecError, match="does not let clients read"):
            train_and_get_error({"data.name": name})


@pytest.mark.parametrize("folders", [["missing"], [""], "/missing"])
def test_a_data_folder_must_exist(folders):
    with pytest.raises(ActorError, match="is not a folder"):
        ActorServer("tcp://127.0.0.1:0", data_folders=folders)
