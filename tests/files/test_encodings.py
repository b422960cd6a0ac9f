"""Tables are UTF-8, or have the encoding that the user names. No other file is read."""

import pytest
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.config.data import load_split
from byzflow.errors import SpecError
from tests.sites.site_files import invoke_with_site_config, load_site_config

TOWNS = ("Łomża", "Płock")
TABLE = "dose;town;outcome\n" + "".join(f"{row},5;{TOWNS[row % 2]};{'ab'[row // 20]}\n" for row in range(40))


@pytest.mark.parametrize("encoding", ["cp1250", "mac-latin2", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_another_encoding_is_refused_until_it_is_named(tmp_path, encoding):
    file = tmp_path / "a.csv"
    file.write_bytes(TABLE.encode(encoding))
    with pytest.raises(SpecError, match=r"a\.csv is not UTF-8.*data\.encoding"):
        load_split(load_site_config(file))
    assert load_split(load_site_config(file, f"data.encoding={encoding}")).description.columns[1].words == TOWNS


@pytest.mark.parametrize("other", ["utf-8", "utf-8-sig"])
def test_a_named_code_page_garbles_no_table_in_utf_8(tmp_path, other):
    (tmp_path / "a.csv").write_bytes(TABLE.encode("cp1250"))
    (tmp_path / "b.csv").write_bytes(TABLE.encode("ascii", "ignore"))
    load_split(load_site_config(tmp_path, "data.encoding=cp1250"))
    (tmp_path / "c.csv").write_bytes(TABLE.replace("Łomża", "Kraków").encode(other))
    with pytest.raises(SpecError, match=r"c\.csv is UTF-8 text, and not cp1250"):
        load_split(load_site_config(tmp_path, "data.encoding=cp1250"))


def test_utf_16_without_a_mark_or_an_accent_is_refused(tmp_path):
    (tmp_path / "a.csv").write_bytes(TABLE.encode("ascii", "ignore").decode().encode("utf-16-le"))
    with pytest.raises(SpecError, match="is not UTF-8"):
        load_split(load_site_config(tmp_path / "a.csv"))


@pytest.mark.parametrize(
    ("name", "encoding", "message"),
    [("a.csv", "polish", "unknown text encoding"), ("a.csv", "zlib", "unknown"), ("a.xlsx", "cp1250", "no effect")],
)
def test_a_useless_encoding_is_refused(tmp_path, name, encoding, message):
    (tmp_path / name).write_bytes(TABLE.encode())
    with pytest.raises(SpecError, match=message):
        load_split(load_site_config(tmp_path / name, f"data.encoding={encoding}"))


@pytest.mark.medium
def test_a_model_trains_and_predicts_in_a_named_encoding(tmp_path):
    file, model = tmp_path / "a.csv", tmp_path / "model.safetensors"
    file.write_bytes(TABLE.encode("cp1250"))
    settings = [f"data.name={file}", "data.partition=iid", "data.encoding=cp1250", f"model.file={model}"]
    assert invoke_with_site_config("run", settings=[*settings, "federation.rounds=1"]).exit_code == 0
    command = ["predict", str(model), str(file), "--keep", "town"]
    assert "--encoding" in CliRunner().invoke(group, command).stderr
    assert "1,Łomża," in CliRunner().invoke(group, [*command, "--encoding", "cp1250"]).stdout
    assert b'"decimal":","' in model.read_bytes()
