"""Extremely nested or large config files are rejected quickly."""

import tracemalloc

import pytest

from byzflow.common.files import text_files
from byzflow.config import typed_file
from byzflow.errors import SpecError

DEEP_KEY = "a." * 20_000 + "a"


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("key.toml", f"x = 1\n{DEEP_KEY} = 1", r"line 2:.*key.*nested.* 50"),
        ("table.toml", f"[{DEEP_KEY}]", r"line 1:.*key.*nested"),
        ("inline.toml", f"x = {{y = 1, {DEEP_KEY} = 1}}", r"line 1:.*key.*nested"),
        ("quoted.toml", "\"a\" . 'b'." * 10_000 + "c = 1", r"line 1:.*key.*nested"),
        ("parts.toml", "x = " + ("{" + "a." * 40 + "a = ") * 40 + "1" + "}" * 40, "nested deeper than 50"),
        ("deep.json", '{"a":' * 400 + "1" + "}" * 400, "nested deeper than 50"),
        ("digits.toml", "x = " + "1" * 5000, "invalid value"),
        ("digits.json", '{"x": ' + "1" * 5000 + "}", "invalid value"),
    ],
    ids=lambda value: value[:12],
)
def test_an_extreme_configuration(tmp_path, name, text, message):
    (tmp_path / name).write_text(text)
    with pytest.raises(SpecError, match=message):
        typed_file.read_config_file(tmp_path / name)


def test_a_small_file_takes_no_memory_for_the_size_that_is_allowed(tmp_path):
    (tmp_path / "small").write_bytes(b"abc")
    tracemalloc.start()
    try:
        assert text_files.read_file_bytes(tmp_path / "small", 2**31) == b"abc"
        assert tracemalloc.get_traced_memory()[1] < 2**23
    finally:
        tracemalloc.stop()
