"""The benchmark runs end to end on a tiny shape, and its reports can be made from what it writes."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import byzflow
from benchmarks.speed.machine import name_processor
from benchmarks.speed.operators import report
from benchmarks.speed.operators.contestants import (
    TOLERANCE,
    Case,
    build,
    contestants,
    difference,
    flat,
    rows_of,
    yardsticks,
)
from benchmarks.speed.operators.limited_process import THREAD_VARIABLES, LimitedProcess
from benchmarks.speed.operators.memory import peak
from benchmarks.speed.operators.peak import multiply_adds
from benchmarks.speed.operators.peers import PEERS, available
from benchmarks.speed.operators.plot import slope
from benchmarks.speed.operators.timing import measure
from benchmarks.speed.operators.workloads import (
    Workload,
    byzpy,
    forms,
    growth,
    make_rows,
    make_state_dict,
    operators,
    small_calls,
)

ROOT = Path(__file__).parents[2]
RULES = ("median", "krum", "nnm | trimmed_mean")
MISSING_PEERS = available()


@pytest.fixture(scope="module")
def benchmark_record(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    folder = tmp_path_factory.mktemp("benchmark")
    command = [sys.executable, "-m", "benchmarks.speed.operators", "--quick", "--rounds", "2", "--shapes", "9x300"]
    command += [word for rule in RULES for word in ("--only", rule)]
    command += ["--section", "operators", "--section", "threads", "--json", str(folder / "run.json")]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=900, check=False)
    assert process.returncode == 0, process.stderr
    assert "Goals" in process.stdout
    return json.loads((folder / "run.json").read_text())


@pytest.mark.weekly
@pytest.mark.slow
def test_every_sample_is_kept_and_says_where_it_is_from(benchmark_record: dict[str, Any]) -> None:
    assert benchmark_record["machine"]["threads"] == 1
    assert {"byzflow", "torch", "byzfl", "byzpy"} <= benchmark_record["machine"]["versions"].keys()
    assert [w["name"] for w in benchmark_record["workloads"]] == sorted(RULES)
    for workload in benchmark_record["workloads"]:
        results = workload["contestants"]
        assert results.keys() >= {"byzflow", "read"}
        assert results.keys() >= set(contestants(Workload(**select_workload_fields(workload)), MISSING_PEERS))
        for name, result in results.items():
            assert result["state"] == "ok", (name, result)
            assert len(result["samples"]) == 2
            assert min(result["samples"]) <= result["median"] <= max(result["samples"])
        assert results["byzflow"]["extra_bytes"] >= 0
    assert {"gram", "mix", "network"} <= benchmark_record["workloads"][-1]["contestants"].keys()
    assert benchmark_record["threads"][0]["kernels"].keys() >= {"read 1", "gram 1", "gram 2", "median 1", "median 2"}


def select_workload_fields(workload: dict[str, Any]) -> dict[str, Any]:
    names = ("group", "name", "spec", "n", "d", "f", "extras", "data", "listed")
    return {name: workload[name] for name in names}


@pytest.mark.weekly
@pytest.mark.slow
def test_a_flower_round_is_measured_alone(tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-m",
        "benchmarks.speed.flower_round",
        "--shapes",
        "9x300",
        "--rounds",
        "2",
        "--leaves",
        "3",
    ]
    command += ["--only", "mean", "--only", "nnm | trimmed_mean", "--json", str(tmp_path / "run.json")]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=900, check=False)
    assert process.returncode == 0, process.stderr
    assert "A Flower server's step, 9 clients, 0.0003 million parameters" in process.stdout
    mean, chain = json.loads((tmp_path / "run.json").read_text())["workloads"]
    assert mean["contestants"]["flower"]["agrees"]
    assert chain["contestants"]["byzflow"]["state"] == "ok"
    assert "flower" not in chain["contestants"]


@pytest.mark.weekly
@pytest.mark.slow
def test_peers_that_compute_something_else_are_marked(benchmark_record: dict[str, Any]) -> None:
    for workload in benchmark_record["workloads"]:
        for result in workload["contestants"].values():
            if result["role"] == "peer":
                assert result["agrees"] == (result["difference"] <= TOLERANCE)
    if not MISSING_PEERS:
        krum = next(w for w in benchmark_record["workloads"] if w["name"] == "krum")["contestants"]
        assert all(krum[name]["agrees"] for name in ("byzfl", "byzpy", "flower", "flower app"))


@pytest.mark.weekly
@pytest.mark.slow
def test_the_reports_are_made_of_it(
    benchmark_record: dict[str, Any], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "run.json"
    file.write_text(json.dumps(benchmark_record))
    report.main([str(file)])
    assert "**Goals**" in capsys.readouterr().out
    goals = {line[0]: line for line in report.goals(benchmark_record).lines}
    assert goals["multi_krum in ByzPy's own list: lead"][2] == "not measured"
    assert goals["peak extra memory, of the input"][2] != "not measured"
    assert goals["the audit: of a tenth of the rule, or of 0.3 ms"][2] != "not measured"


def make_timed_workload(
    group: str, name: str, n: int, d: int, seconds: dict[str, float], **overrides: Any
) -> dict[str, Any]:
    """Return the record of a workload whose contestants took these times."""
    results = {
        contestant: {"state": "ok", "samples": [duration], **dict.fromkeys(("median", "q1", "q3"), duration)}
        for contestant, duration in seconds.items()
    }
    defaults = {"kind": "span", "input_bytes": 1, "listed": True, "contestants": results}
    return {"group": group, "name": name, "n": n, "d": d} | defaults | overrides


def list_measured_goals(*workloads: dict[str, Any]) -> list[list[str]]:
    """Return the goals that these workloads measure, without their names."""
    lines = report.goals({"workloads": workloads, "threads": []}).lines
    return [line[1:] for line in lines if line[2] != "not measured"]


@pytest.mark.weekly
@pytest.mark.slow
def test_the_pages_get_their_figures(benchmark_record: dict[str, Any], tmp_path: Path) -> None:
    times = {"byzflow": 0.004, "byzfl": 0.012, "flower": 0.008}
    rules = [
        make_timed_workload("operators", "trimmed_mean", 10, 1_000_000, times),
        make_timed_workload("operators", "trimmed_mean", 10, 1000, times | {"flower": 0.0051}),
        make_timed_workload("operators", "phocas", 10, 1_000_000, {"byzflow": 0.007}),
    ]
    usual, tiny, large = (
        make_timed_workload("flower", "trimmed_mean", n, d, times, leaves=leaves)
        for n, d, leaves in ((10, 3_000_000, 8), (7, 150_000, 100), (7, 82_000_000, 100))
    )
    run = benchmark_record | {"workloads": [*rules, usual, tiny]}
    other = run | {"machine": benchmark_record["machine"] | {"kernels": "C, neon"}}
    for file in report.pages([run]):
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text((ROOT / file).read_text())
    report.write([run, other], tmp_path)
    page = (tmp_path / "benchmarks/results/operators.md").read_text()
    assert "| trimmed_mean | 1.28x (4.0) | 2.00x (4.0) | - |" in page
    assert "`phocas` 7.0." in page
    assert page.partition("<!-- large")[0].count(benchmark_record["machine"]["processor"]) == 2
    results = (tmp_path / "docs/results.md").read_text()
    assert "| aggregator | byzflow | byzflow, neon | ByzFL" in results
    assert "| `trimmed_mean` | 4.0 | 4.0 | 12.0 | - | 8.0 |" in results
    assert "are 2 to 2 times faster" in results
    assert "the factor is 1.2 to 1.2." in results
    assert results.count("<!-- end -->") == (ROOT / "docs/results.md").read_text().count("<!-- end -->")
    assert "| 135 M | extra memory |" in page  # the large models keep their stored figures
    report.write([run, benchmark_record | {"workloads": [large]}], tmp_path)
    assert "| 82 M | extra memory |" in (tmp_path / "benchmarks/results/operators.md").read_text()
    with pytest.raises(ValueError, match=r"no step.*Flower"):
        report.write([benchmark_record], tmp_path)


def test_a_goal_that_is_missed_has_its_limit() -> None:
    seconds = {"peak": 0.65, "gram": 1.0}
    met, missed = list_measured_goals(
        *(make_timed_workload("operators", "multi_krum", n, 1, seconds) for n in (29, 100))
    )
    assert met[1:] == ["yes", "0.65 (multi_krum, 29 x 1)", "-"]
    assert missed[1] == "no"
    assert "converted to float64" in missed[3]


@pytest.mark.parametrize(
    ("leads", "expected"),
    [
        ((2, 3, 4, 5, 6), "worst: 2 (2, 10 x 1,000)"),
        ((0.9, 0.5, 4, 5, 6), "missed: 0.9 (0.9, 10 x 1,000); 0.5 (0.5, 10 x 1,000)"),
        ((0.9, 0.5, 0.6, 0.7, 0.8), "worst: 0.5 (0.5, 10 x 1,000)"),
    ],
)
def test_a_goal_with_many_figures_shows_the_missed_ones_or_the_worst(leads: tuple[float, ...], expected: str) -> None:
    (line,) = list_measured_goals(
        *(make_timed_workload("operators", str(lead), 10, 1000, {"byzflow": 1, "byzfl": lead}) for lead in leads)
    )
    assert line[2] == expected


def test_limits_follow_from_the_yardsticks_of_the_run() -> None:
    seconds = {"byzflow": 4.0, "gemm float64": 2.0, "gram": 1.0, "peak": 0.8, "combine": 0.2, "byzpy": 8.0}
    ((_, met, measured, limit),) = list_measured_goals(make_timed_workload("clients", "arc | caf", 1000, 10, seconds))
    assert (met, measured) == ("no", "2 (1,000 x 10: 4,000 / 2,000 ms)")
    assert "takes 0.50 (its float64 multiply-adds at the peak: 0.40)" in limit
    assert "leaves 1.40" in limit
    ((_, met, _, limit),) = list_measured_goals(make_timed_workload("byzpy", "multi_krum", 80, 10, seconds))
    assert met == "no"
    assert "allow 10.00, and the Gram pass reaches 80 %" in limit


def test_half_precision_is_compared_with_float32_and_with_its_own_read() -> None:
    seconds = {"byzflow": 8.0, "read": 2.0, "byzflow bfloat16": 3.0, "byzflow float16": 6.0}
    seconds |= {"read bfloat16": 1.0, "read float16": 1.0}
    to_single, reads = list_measured_goals(make_timed_workload("forms", "median", 11, 10, seconds))
    assert to_single[1:3] == ["yes", "0.375 (bfloat16: 3,000 / 8,000 ms); 0.75 (float16: 6,000 / 8,000 ms)"]
    assert reads[1:3] == ["1 of 2", "3 (bfloat16: 3,000 / 1,000 ms); 6 (float16: 6,000 / 1,000 ms)"]


@pytest.mark.weekly
@pytest.mark.slow
def test_every_form_has_the_same_rows() -> None:
    workload = next(forms(shapes=[(11, 1001)]))
    rows = rows_of(workload)
    cases, expected = yardsticks(workload, rows), byzflow.aggregate(workload.spec, rows, f=workload.f)
    results = {name: case.run(case.inputs) for name, case in cases.items()}
    assert difference(torch.cat([array.flatten() for array in results["byzflow arrays"].values()]), expected) < 1e-6
    for form in ("bfloat16", "float16"):
        assert results[f"byzflow {form}"].dtype == getattr(torch, form)
        assert difference(results[f"byzflow {form}"].float(), expected) < 0.01
        read, halves = cases[f"read {form}"].inputs[0], cases[f"byzflow {form}"].inputs[0]
        assert (read.dtype, read.data_ptr(), read.nbytes) == (torch.float32, halves.data_ptr(), 2000)


def test_a_state_dict_has_matrices_and_small_biases() -> None:
    arrays = make_state_dict(torch.zeros(2_000_000)).values()
    assert [array.shape for array in arrays] == [(125, 159), (125,)] * 100
    assert len({array.untyped_storage().data_ptr() for array in arrays}) == 200


def test_every_rule_with_a_peer_has_a_small_call() -> None:
    attacks = {entry.operator.name for entry in byzflow.installed().of_kind("attack")}
    rules = {name for library in PEERS.values() for name in library} - attacks
    assert rules - {w.name for w in small_calls()} == {"parameter server: multi_krum"}


def test_results_that_differ_have_one_line_for_each_cause() -> None:
    workloads = [
        {"name": name, "contestants": {"byzpy": {"agrees": False, "difference": gap}}}
        for name, gap in (("median", 0.1), ("median", 0.3), ("meamed", 0.2), ("krum", 0.5))
    ]
    (table,) = report.differences({"workloads": workloads})
    assert [line[1:] for line in table.lines] == [["median, meamed", "3.0e-01"], ["krum", "5.0e-01"]]
    assert table.lines[1][0] == "ByzPy: not known"


@pytest.mark.medium
def test_slow_contestants_run_in_fewer_rounds() -> None:
    now = [0.0]
    seconds = {"fast": 0.01, "slow": 5.0, "peer": 1.0, "close peer": 1.2, "peer behind": 2.0}
    cases = {name: Case(now.append, timing) for name, timing in seconds.items()}
    first = seconds | {"peer": 3.0}  # a first call in another process can mislead
    samples = measure(cases, cases, 5, 0.3, first, lambda: sum(now), [name for name in cases if "peer" in name])
    assert [len(timing) for timing in samples.values()] == [5, 3, 3, 3, 1]


def test_the_processor_is_named_with_its_generation() -> None:
    fields = {"vendor_id": "AuthenticAMD", "model name": "AMD EPYC", "cpu family": "25", "model": "17"}
    assert name_processor(fields) == "AMD EPYC (Zen 4, family 25, model 17)"
    assert name_processor(fields | {"model": "1"}) == "AMD EPYC (Zen 3, family 25, model 1)"
    assert name_processor({"model name": "Xeon", "cpu family": "6", "model": "85"}) == "Xeon (family 6, model 85)"
    assert name_processor({}) == ""


@pytest.mark.weekly
@pytest.mark.slow
def test_the_peak_does_its_multiply_adds() -> None:
    if (run := multiply_adds()) is None:
        pytest.skip("no C compiler")
    assert run(1) > run(1000) > run(100_000) >= 24  # each sum falls towards 1


@pytest.mark.weekly
@pytest.mark.slow
def test_records_of_different_kernels_are_not_compared(
    benchmark_record: dict[str, Any], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    other = benchmark_record | {"machine": benchmark_record["machine"] | {"kernels": "C, neon"}}
    files = [tmp_path / "one.json", tmp_path / "other.json"]
    for file, content in zip(files, (benchmark_record, other), strict=True):
        file.write_text(json.dumps(content))
    with pytest.raises(SystemExit):
        report.main([*map(str, files)])
    assert f"different kernels: {benchmark_record['machine']['kernels']}; C, neon" in capsys.readouterr().err


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of Flower's dependencies, when they are imported
def test_every_workload_can_be_built_and_runs() -> None:
    """On few coordinates, with every library that is installed; what is not valid for n says so."""
    from byzflow.errors import NotEnoughSenders

    small = [Workload(**(vars(w) | {"d": 40})) for w in byzpy() if w.name not in ("mda", "smea")]
    for workload in (*operators([(11, 40)]), *small_calls(), *small, *growth(small=True)):
        tiny = Workload(**(vars(workload) | {"d": 40}))
        rows = rows_of(tiny)
        for name in contestants(tiny, MISSING_PEERS):
            case = build(tiny, name, rows)
            try:
                assert flat(case.run(case.inputs)).shape[1] == 40, (tiny.label, name)
            except NotEnoughSenders:
                assert name == "byzflow"


def test_rows_are_separate_and_the_same_each_time() -> None:
    workload = Workload("operators", "median", "median", 7, 100, 1)
    first, second = make_rows(workload), make_rows(workload)
    assert len({row.untyped_storage().data_ptr() for row in first}) == 7
    assert all(torch.equal(a, b) for a, b in zip(first, second, strict=True))


def test_difference_is_relative_and_sees_nan() -> None:
    a = torch.ones(10)
    assert difference([a, a], np.ones((2, 10))) == 0
    assert difference(a * 1.01, a) == pytest.approx(0.01, rel=1e-4)
    assert difference(a * torch.nan, a) == float("inf")
    assert difference(a, torch.ones(9)) == float("inf")


def test_peak_memory_sees_what_a_call_allocates() -> None:
    result, seconds, extra = peak(lambda: np.ones(1 << 22).sum())
    assert result == 1 << 22
    assert seconds > 0
    assert extra is None or extra > 30 << 20


@pytest.mark.weekly
@pytest.mark.slow
def test_what_takes_too_long_or_too_much_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in THREAD_VARIABLES:
        monkeypatch.setenv(name, "1")
    process = LimitedProcess(1, 30)
    assert process.run(max, 1, 2).value == 2
    assert process.run(sleep_one_minute, limit=0.5).state == "over"
    assert process.run(allocate_huge_array).state == "does not fit"
    assert process.run(raise_key_error).detail == "KeyError: 'no'"


def sleep_one_minute() -> None:
    import time

    time.sleep(60)


def allocate_huge_array() -> int:
    return len(np.ones(1 << 44))


def raise_key_error() -> None:
    raise KeyError("no")


def test_a_small_ratio_is_not_printed_as_zero() -> None:
    assert list(map(report._times, (0.004, 0.01, 3, 1234.5))) == ["<0.01x", "0.01x", "3.0x", "1,234x"]


def test_slopes_are_exponents() -> None:
    assert slope([(n, 3e-6 * n**2) for n in (8, 32, 64, 128)], 32) == pytest.approx(2)
    assert slope([(8, 1.0), (32, 2.0)], 32) is None


@pytest.mark.slow
def test_the_recommended_round_counts_the_losses_of_the_readme() -> None:
    from benchmarks.speed.recommended_round import Case, make_layers, measure_round

    further_calls = measure_round(Case("tiny", make_layers((10, 10)), clients=10))["loss calls"] - 10
    assert f"about n + {further_calls:.0f} evaluations" in (ROOT / "README.md").read_text()
