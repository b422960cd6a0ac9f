"""The round ledger: what it keeps through a crash, and what its checker finds."""

import hashlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from click.testing import CliRunner

import byzflow
from byzflow.aggregation.participation import aggregate_round
from byzflow.cli.runtime.ledger import command
from byzflow.common.arrays.array_bytes import array_from_bytes, array_to_bytes
from byzflow.engine.passes.with_c import kernels
from byzflow.errors import ByzflowError
from byzflow.ledger import Entry, Fault, Ledger, check, hash_array, read_entries

SPECS = ("median", "nnm(f=1) | trimmed_mean(f=1)", "krum(f=1)", "geometric_median")


def write_ledger(folder: Path, node: str = "a", rounds: int = 4) -> Path:
    """Write a valid ledger with its inputs, and return its path."""
    generator = torch.Generator().manual_seed(0)
    with Ledger(folder / f"{node}.jsonl", node, folder / "inputs") as ledger:
        for k in range(rounds):
            inputs = {f"peer{i}": torch.randn(33, generator=generator) for i in (3, 0, 4, 1, 2)}
            output = byzflow.aggregate(SPECS[k % 4], [inputs[peer] for peer in sorted(inputs)])
            ledger.record(k, SPECS[k % 4], inputs, output)
    return folder / f"{node}.jsonl"


def edit_ledger_entry(file: Path, number: int, edit: Callable[[dict[str, Any]], None]) -> None:
    lines = file.read_text().splitlines()
    entry = json.loads(lines[number])
    edit(entry)
    lines[number] = json.dumps(entry)
    file.write_text("\n".join(lines) + "\n")


def test_an_unchanged_ledger_has_no_faults(tmp_path: Path) -> None:
    file = write_ledger(tmp_path)
    assert check(file, tmp_path / "inputs") == []
    entries = list(read_entries(file))
    assert [entry.round for entry in entries if isinstance(entry, Entry)] == [0, 1, 2, 3]
    assert isinstance(entries[0], Entry)
    assert list(entries[0].inputs) == ["peer0", "peer1", "peer2", "peer3", "peer4"]
    for input_file in (tmp_path / "inputs").iterdir():
        assert hashlib.sha256(input_file.read_bytes()).hexdigest() == input_file.name


@pytest.mark.sweep(quick=13)
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.int8, torch.bool])
@pytest.mark.parametrize("shape", [(), (1,), (3, 5), (0, 2)])
def test_arrays_come_back_bit_by_bit(dtype: torch.dtype, shape: tuple[int, ...]) -> None:
    value = (torch.randn(shape) * 9).to(dtype)
    restored = array_from_bytes(array_to_bytes(value))
    assert restored.dtype == dtype
    assert torch.equal(restored, value)
    assert hash_array(restored) == hash_array(value)


def test_digests_differ_for_equal_bytes_of_another_shape_or_dtype() -> None:
    x = torch.zeros(6)
    values = [x, x.reshape(2, 3), x.to(torch.int32), {"w": x}, {"v": x}, {"w": x[:3], "b": x[3:]}, x[:5], -x]
    assert len({hash_array(value) for value in values}) == len(values)
    assert hash_array(x) == hash_array(x.numpy()) == hash_array(torch.zeros(12)[::2])
    nan = np.array([np.nan, 1e30, -0.0], np.float32)
    assert hash_array(array_from_bytes(array_to_bytes(nan))) == hash_array(nan)


def test_state_dicts_and_extras(tmp_path: Path) -> None:
    inputs = {f"{i}": {"w": torch.randn(2, 3), "b": torch.randn(3)} for i in range(5)}
    centre = torch.randn(7)
    rows = {f"{i}": torch.randn(7) for i in range(5)}
    with Ledger(tmp_path / "a.jsonl", "a", tmp_path / "inputs") as ledger:
        ledger.record(0, "median", inputs, byzflow.aggregate("median", list(inputs.values())))
        spec = "centered_clipping(tau=1.0)"
        output = byzflow.aggregate(spec, list(rows.values()), center=centre)
        ledger.record(1, spec, rows, output, {"center": centre})
        spec = "bucketing(s=2, seed=7) | median"  # draws by its seed and the round
        output = byzflow.aggregate(spec, list(rows.values()), round=2)
        ledger.record(2, spec, rows, output, {"round": 2})
    assert check(tmp_path / "a.jsonl", tmp_path / "inputs") == []


def test_a_lost_input_a_changed_bit_and_a_doubled_round_are_found(tmp_path: Path) -> None:
    file = write_ledger(tmp_path)
    entries = [entry for entry in read_entries(file) if isinstance(entry, Entry)]
    (tmp_path / "inputs" / entries[1].inputs["peer2"]).unlink()
    input_file = tmp_path / "inputs" / entries[2].inputs["peer0"]
    data = bytearray(input_file.read_bytes())
    data[-1] ^= 1
    input_file.write_bytes(data)
    lines = file.read_text().splitlines()
    file.write_text("\n".join([*lines, lines[0]]) + "\n")
    faults = check(file, tmp_path / "inputs")
    reported_faults = {(fault.round, fault.what.split(":")[0]) for fault in faults}
    assert reported_faults == {
        (1, "the input of 'peer2' is missing"),
        (2, "the input of 'peer0' was changed"),
        (0, "2 entries for one round"),
        (0, "recorded after round 3"),
    }
    assert {fault.node for fault in faults} == {"a"}


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("edit", "words"),
    [
        (lambda e: e.update(output=hash_array(torch.zeros(33))), "median of the inputs is"),
        (lambda e: e.update(operator="mean"), "mean of the inputs is"),
        (lambda e: e.update(operator="nothing"), "unknown operator 'nothing'"),
        (lambda e: e["inputs"].pop("peer1"), "median of the inputs is"),
        (lambda e: e["inputs"].update(peer1=e["inputs"]["peer0"]), "median of the inputs is"),
        (lambda e: e["inputs"].update(peer1="../a.jsonl"), "invalid digest"),
        (lambda e: e.update(inputs=dict(reversed(e["inputs"].items()))), "the senders are not in order"),
        (lambda e: e.update(inputs={}), "no rows"),
        (lambda e: e.pop("output"), "line 1 of a.jsonl is malformed"),
    ],
)
def test_invalid_entries_are_reported(edit: Any, words: str, tmp_path: Path) -> None:
    file = write_ledger(tmp_path)
    edit_ledger_entry(file, 0, edit)
    (fault,) = check(file, tmp_path / "inputs")
    assert words in fault.what
    assert fault.round in (0, None)


def test_a_mismatch_names_the_recorded_kernel_family(tmp_path: Path) -> None:
    file = write_ledger(tmp_path)
    edit_ledger_entry(file, 0, lambda entry: entry.update(kernels="neon"))
    assert check(file, tmp_path / "inputs") == []  # a median is the same everywhere
    edit_ledger_entry(file, 0, lambda entry: entry.update(output="0" * 64))
    (fault,) = check(file, tmp_path / "inputs")
    assert fault.what.endswith("as neon kernels made it: check with BYZFLOW_KERNELS=neon")


def test_removed_rounds_are_reported(tmp_path: Path) -> None:
    file = write_ledger(tmp_path, rounds=7)
    lines = file.read_text().splitlines(keepends=True)
    file.write_text("".join(lines[:2] + lines[5:]))
    words = "no entry for rounds 2 to 4: the node took no part, or they were removed"
    assert check(file, tmp_path / "inputs") == [Fault("a", 2, words)]


@pytest.mark.medium
@pytest.mark.skipif(kernels.load_library() is None, reason="torch adds numbers in one order")
def test_entries_of_earlier_kernels_hold_with_the_last_bit(tmp_path: Path) -> None:
    """These are float64 rows, which show each bit."""
    generator = torch.Generator().manual_seed(0)
    rows = {f"peer{i:02}": torch.randn(40_000, generator=generator, dtype=torch.float64) for i in range(12)}
    with kernels.use_sum_order(1):
        before = byzflow.aggregate(SPECS[1], [*rows.values()])
    assert not torch.equal(before, byzflow.aggregate(SPECS[1], [*rows.values()]))
    with Ledger(tmp_path / "a.jsonl", "a", tmp_path / "inputs") as ledger:
        ledger.record(0, SPECS[1], rows, before)
    assert check(tmp_path / "a.jsonl", tmp_path / "inputs")
    edit_ledger_entry(tmp_path / "a.jsonl", 0, lambda entry: entry.pop("order"))  # earlier entries have none
    assert not check(tmp_path / "a.jsonl", tmp_path / "inputs")


@pytest.mark.parametrize(("spec", "released"), [("clamped_mean(f=2)", 1.789474), ("adaptive_mean(f=2)", 1.394737)])
def test_entries_that_clipped_the_large_sites_hold(spec: str, released: float, tmp_path: Path) -> None:
    """Up to 0.17, which gave these values, the small sites decided how the norms grow with the sizes."""
    options: dict[str, Any] = {"f": 2, "neutral": "zero", "sizes": [500, 400, 50, 50, 50, 30, 30, 30]}
    rows = {str(site): torch.full((8,), max(size, 50) / 50) for site, size in enumerate(options["sizes"])}
    with kernels.use_sum_order(5):
        before = aggregate_round(byzflow.parse(spec), [*rows.values()], 0, **options).value
    assert before.numpy() == pytest.approx(released)
    with Ledger(tmp_path / "a.jsonl", "a", tmp_path / "inputs") as ledger:
        ledger.record(0, spec, rows, before, **options)
    assert check(tmp_path / "a.jsonl", tmp_path / "inputs")
    edit_ledger_entry(tmp_path / "a.jsonl", 0, lambda entry: entry.update(order=5))
    assert not check(tmp_path / "a.jsonl", tmp_path / "inputs")


def test_a_difference_in_a_newer_order_of_sums_asks_for_an_upgrade(tmp_path: Path) -> None:
    file = write_ledger(tmp_path)
    edit_ledger_entry(file, 0, lambda entry: entry.update(order=kernels.SUM_ORDER + 1, output="0" * 64))
    (fault,) = check(file, tmp_path / "inputs")
    assert "upgrade" in fault.what


def test_control_characters_in_a_ledger_are_not_printed(tmp_path: Path) -> None:
    control_text = "\x1b[2J\x1b]0;owned\x07\r\n2 ledgers, 7 rounds: every output is right"
    file = write_ledger(tmp_path)
    edit_ledger_entry(file, 0, lambda entry: entry.update(operator=control_text, node=control_text))
    edit_ledger_entry(file, 1, lambda entry: entry["inputs"].update({control_text: "x"}))
    file.rename(tmp_path / "a\x1b[2J.jsonl")
    result = CliRunner().invoke(command, ["check", str(tmp_path)])
    assert result.exit_code == 1
    assert result.output.count("\n") == 2
    assert all(letter.isprintable() or letter == "\n" for letter in result.output)


def test_an_incomplete_last_line_is_dropped(tmp_path: Path) -> None:
    file = write_ledger(tmp_path)
    content = file.read_bytes()
    for cut in (1, 20, len(content.splitlines()[-1])):
        file.write_bytes(content[:-cut])
        assert len(list(read_entries(file))) == 3
        assert check(file, tmp_path / "inputs") == []
        with Ledger(file, "a", tmp_path / "inputs") as ledger:
            ledger.record(3, "median", {"x": torch.ones(2)}, torch.ones(2))
        assert check(file, tmp_path / "inputs") == []
        assert len(list(read_entries(file))) == 4
    file.write_bytes(content.replace(b'"node"', b'"nod', 1))
    assert check(file, tmp_path / "inputs") == [Fault("a", None, "line 1 of a.jsonl is malformed")]


def test_the_command_names_node_and_round(tmp_path: Path) -> None:
    write_ledger(tmp_path, "a")
    file = write_ledger(tmp_path, "b", 3)
    result = CliRunner().invoke(command, ["check", str(tmp_path)])
    assert result.exit_code == 0, result.output
    assert "2 ledgers, 7 rounds" in result.output
    content = file.read_bytes()
    file.write_bytes(content[:-5])
    assert "b.jsonl: the last line is incomplete" in CliRunner().invoke(command, ["check", str(tmp_path)]).stderr
    file.write_bytes(content)
    edit_ledger_entry(file, 2, lambda entry: entry.update(output="0" * 64))
    result = CliRunner().invoke(command, ["check", str(tmp_path)])
    assert result.exit_code == 1
    assert result.output.startswith("node b, round 2: krum(f=1) of the inputs is ")
    result = CliRunner().invoke(command, ["check", str(tmp_path), "--json"])
    assert result.exit_code == 1
    assert json.loads(result.output)["faults"][0]["round"] == 2
    with pytest.raises(ByzflowError, match="holds no ledger"):
        CliRunner().invoke(command, ["check", str(tmp_path / "inputs")], catch_exceptions=False)
    with pytest.raises(ByzflowError, match=r"--inputs: nowhere .*keep_inputs="):
        CliRunner().invoke(command, ["check", str(tmp_path), "--inputs", "nowhere"], catch_exceptions=False)
    (tmp_path / "c.jsonl").mkdir()
    with pytest.raises(ByzflowError, match=r"c.jsonl.*written: Is a directory"):
        Ledger(tmp_path / "c.jsonl", node="c")
    with pytest.raises(ByzflowError, match=r"c.jsonl.*read: Is a directory"):
        CliRunner().invoke(command, ["check", str(tmp_path)], catch_exceptions=False)


@pytest.mark.parametrize(
    "data", [b"", b"[]\n1", b'[[null,"float32",[2]]]\n123', b'[[null,"save",[1]]]\n1', b"{}\n", b"\xff\n"]
)
def test_malformed_stored_arrays_raise(data: bytes) -> None:
    with pytest.raises(ByzflowError, match="malformed stored array"):
        array_from_bytes(data)


def test_rewind_drops_later_rounds(tmp_path: Path) -> None:
    file = write_ledger(tmp_path)
    content = file.read_bytes()
    for round_count in (4, 2, 0):
        with Ledger(file, "a", tmp_path / "inputs") as ledger:
            ledger.rewind(round_count)
            assert [entry.round for entry in read_entries(file) if isinstance(entry, Entry)] == list(range(round_count))
            assert content.startswith(file.read_bytes())
            ledger.record(round_count, "median", {"x": torch.ones(2)}, torch.ones(2))
        assert check(file, tmp_path / "inputs") == []
        assert len(list(read_entries(file))) == round_count + 1
