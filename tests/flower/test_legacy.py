"""The older strategy API: the same results as unwrapped, and hostile results rejected by name."""

import io
import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.common import (
    EvaluateRes,
    FitRes,
    Parameters,
    ndarrays_to_parameters,
    parameters_to_ndarrays,
)
from flwr.server.strategy import FedAdam, FedAvg, FedAvgM, FedXgbBagging, Strategy
from flwr.serverapp.strategy import FedAvg as Newer

from byzflow.errors import FederationError
from byzflow_flower import legacy
from tests.flower.older_api import (
    CLIENTS,
    OK,
    START,
    ResultChange,
    StubClientProxy,
    make_client_manager,
    make_fedavg_with_fit_metrics,
    make_honest_result,
    run_fit_rounds,
)

STRATEGIES: dict[str, Callable[[], Strategy]] = {
    "FedAvg": make_fedavg_with_fit_metrics,
    "FedAvg not in place": lambda: make_fedavg_with_fit_metrics(inplace=False),
    "FedAvgM": lambda: FedAvgM(server_momentum=0.9, initial_parameters=ndarrays_to_parameters(START[:3])),
    "FedAdam": lambda: FedAdam(initial_parameters=ndarrays_to_parameters(START[:3]), eta=0.1),
}


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("name", STRATEGIES)
def test_with_mean_and_no_attack_it_equals_the_wrapped_strategy(name: str) -> None:
    plain, _ = run_fit_rounds(STRATEGIES[name]())
    wrapped, _ = run_fit_rounds(legacy.Robust(STRATEGIES[name](), "mean"))
    for ours, theirs in zip(wrapped[:2], plain[:2], strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-6)
        assert ours.dtype == np.float32


def test_integers_keep_their_dtype_and_the_function_gets_each_clients_metrics() -> None:
    strategy = legacy.Robust(make_fedavg_with_fit_metrics(), "nnm | trimmed_mean", f=2)
    arrays, reported = run_fit_rounds(strategy, rounds=2)
    assert (arrays[2].dtype, arrays[2].tolist()) == (np.int64, [7])
    assert (reported["n"], reported["accuracy"]) == (CLIENTS, 0.5)  # of the first client
    assert reported["note"] == "text"
    assert 0 <= reported["robust-lowest-weight"] <= 1 / CLIENTS <= reported["robust-highest-weight"] <= 1


def to_npy_bytes(array: np.ndarray, *, allow_pickle: bool = False) -> bytes:
    buffer = io.BytesIO()
    np.save(buffer, array, allow_pickle=allow_pickle)
    return buffer.getvalue()


class FileCreatingPickle:
    """Unpickling it leaves a file behind."""

    def __init__(self, file: Path) -> None:
        self.file = file

    def __reduce__(self):
        return Path.touch, (self.file,)


def make_tensor_replacer(place: int, data: bytes) -> ResultChange:
    def replace_tensor(result: FitRes) -> FitRes:
        tensors = list(result.parameters.tensors)
        tensors[place] = data
        return FitRes(OK, Parameters(tensors, "numpy.ndarray"), 10, result.metrics)

    return replace_tensor


def make_example_count_replacer(examples: int) -> ResultChange:
    return lambda result: FitRes(OK, result.parameters, examples, result.metrics)


OVERSIZED_NPY = to_npy_bytes(START[0]).replace(b"(3, 4)", b"(9999999999, 999999)")  # numpy would reserve 40 PB
HOSTILE_RESULTS: dict[str, tuple[ResultChange, str]] = {
    "nan": (
        make_tensor_replacer(0, to_npy_bytes(np.full((3, 4), np.nan, np.float32))),
        "array '0' holds 12 NaN or Inf",
    ),
    "shape": (
        make_tensor_replacer(0, to_npy_bytes(np.zeros((4, 3), np.float32))),
        "array '0' has shape (4, 3), (3, 4) was sent",
    ),
    "dtype": (make_tensor_replacer(1, to_npy_bytes(np.zeros(4, int))), "array '1' is int64, float32 was sent"),
    "scalar": (make_tensor_replacer(0, to_npy_bytes(np.zeros((1, 1), np.float32))), "array '0' has shape (1, 1)"),
    "objects": (
        make_tensor_replacer(0, to_npy_bytes(np.array([None] * 12).reshape(3, 4), allow_pickle=True)),
        "array '0' is object",
    ),
    "cut off": (make_tensor_replacer(0, to_npy_bytes(START[0])[:-8]), "array '0' holds 40 bytes, its shape needs 48"),
    "huge": (make_tensor_replacer(0, OVERSIZED_NPY), "array '0' has"),
    "no npy": (make_tensor_replacer(0, b"PK\x03\x04"), "array '0' is not a .npy file"),
    "pickle": (make_tensor_replacer(0, pickle.dumps(START[0])), "array '0' is not a .npy file"),
    "fewer": (lambda r: FitRes(OK, Parameters([], "numpy.ndarray"), 10, r.metrics), "missing"),
    "more": (lambda r: FitRes(OK, Parameters([*r.parameters.tensors, b""], "numpy.ndarray"), 10, r.metrics), "extra"),
    "type": (lambda r: FitRes(OK, Parameters(r.parameters.tensors, "pickle"), 10, r.metrics), "serialised as 'pickle'"),
    "no examples": (make_example_count_replacer(0), "it has no examples"),
    "negative": (make_example_count_replacer(-5), "metric 'num-examples' is -5"),
}


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("name", HOSTILE_RESULTS)
def test_a_hostile_result_is_rejected_and_named(name: str) -> None:
    lie, reason = HOSTILE_RESULTS[name]
    strategy = legacy.Robust(make_fedavg_with_fit_metrics(), "trimmed_mean", f=1)
    arrays, reported = run_fit_rounds(strategy, lies={2: lie})
    for audit in strategy.audit:
        (rejected,) = audit.rejected
        assert rejected.node_id == 102
        assert reason in rejected.reason
    assert reported["robust-rejected"] + reported["robust-missing"] == 1
    assert np.abs(arrays[0] - 1 + 0.5**3).max() < 0.1


def test_a_pickle_is_never_loaded(tmp_path: Path) -> None:
    trap = np.array([FileCreatingPickle(tmp_path / "was unpickled")] * 12, dtype=object).reshape(3, 4)
    strategy = legacy.Robust(make_fedavg_with_fit_metrics(), "trimmed_mean", f=1)
    run_fit_rounds(strategy, rounds=1, lies={2: make_tensor_replacer(0, to_npy_bytes(trap, allow_pickle=True))})
    assert [rejection.node_id for rejection in strategy.audit[0].rejected] == [102]
    assert not list(tmp_path.iterdir())


def test_a_trillion_claimed_examples_and_1e30_move_nothing() -> None:
    def make_extreme_result(result: FitRes) -> FitRes:
        return FitRes(
            OK, ndarrays_to_parameters([np.full((3, 4), 1e30, np.float32), *START[1:]]), 10**12, {"accuracy": 9.0}
        )

    arrays, reported = run_fit_rounds(
        legacy.Robust(make_fedavg_with_fit_metrics(), "trimmed_mean", f=1), lies={2: make_extreme_result}
    )
    assert np.abs(arrays[0] - 1 + 0.5**3).max() < 0.2
    assert 0.5 <= reported["accuracy"] <= 0.56
    plain, _ = run_fit_rounds(make_fedavg_with_fit_metrics(), lies={2: make_extreme_result})
    assert np.abs(plain[0]).max() > 1e29


def test_missing_and_unrequested_results_do_not_end_the_round() -> None:
    strategy = legacy.Robust(make_fedavg_with_fit_metrics(), "trimmed_mean", f=1)
    clients = make_client_manager()
    instructions = strategy.configure_fit(1, ndarrays_to_parameters(START), clients)
    results = [(client, make_honest_result(ins.parameters, place)) for place, (client, ins) in enumerate(instructions)]
    answers = [*results[1:], (StubClientProxy("999"), results[0][1])]
    parameters, _ = strategy.aggregate_fit(1, answers, [RuntimeError("it crashed")])
    assert parameters is not None
    (rejected,) = strategy.audit[0].rejected
    assert (rejected.node_id, rejected.reason) == (int(instructions[0][0].cid), "no reply")
    assert strategy.aggregate_fit(1, [], [])[0] == ndarrays_to_parameters(START)  # nobody: the model stays
    assert strategy.audit[1].kept_model == "no reply can be used"


def test_evaluation_reports_both_losses_and_names_the_malformed() -> None:
    strategy = legacy.Robust(
        make_fedavg_with_fit_metrics(evaluate_metrics_aggregation_fn=lambda all_: {"n": len(all_)}), "trimmed_mean", f=1
    )
    instructions = strategy.configure_evaluate(1, ndarrays_to_parameters(START), make_client_manager())
    results = [
        (client, EvaluateRes(OK, float(place), 10, {"accuracy": place / 10, "loss": -1.0}))
        for place, (client, _) in enumerate(instructions)
    ]
    results[6][1].loss = 1e30
    results[5][1].num_examples = -1
    loss, metrics = strategy.aggregate_evaluate(1, results, [])
    assert loss == pytest.approx(1e30 / 6)
    assert metrics == pytest.approx({"n": 6, "robust-loss": 2.5, "robust-accuracy": 0.25})
    assert [rejection.node_id for rejection in strategy.robust.evaluate_audit[0].rejected] == [
        int(instructions[5][0].cid)
    ]


def test_clients_without_numbers_are_numbered() -> None:
    cids = [f"ipv4:10.0.0.{place}" for place in range(CLIENTS)]
    strategy = legacy.Robust(make_fedavg_with_fit_metrics(), "trimmed_mean", f=1)
    run_fit_rounds(strategy, lies={2: HOSTILE_RESULTS["nan"][0]}, cids=cids)
    for audit in strategy.audit:
        assert [strategy.clients[rejection.node_id] for rejection in audit.rejected] == [cids[2]]
    assert sorted(strategy.clients) == list(range(1, CLIENTS + 1))


def test_too_few_clients_are_refused_before_anything_is_sent() -> None:
    strategy = legacy.Robust(make_fedavg_with_fit_metrics(), "krum", f=3)
    with pytest.raises(FederationError, match=r"7 nodes.*krum.*needs 9"):
        strategy.configure_fit(1, ndarrays_to_parameters(START), make_client_manager())


@pytest.mark.parametrize(
    ("strategy", "message"),
    [
        (Newer(), r"got FedAvg.*byzflow_flower.Robust"),
        (type(make_fedavg_with_fit_metrics()), "got the class "),
        (legacy.Robust(make_fedavg_with_fit_metrics(), f=1), "got Robust"),
    ],
)
def test_only_a_strategy_of_the_older_api_is_wrapped(strategy: Any, message: str) -> None:
    with pytest.raises(TypeError, match=message):
        legacy.Robust(strategy, f=1)


def test_trees_are_refused() -> None:
    with pytest.raises(TypeError, match="FedXgbBagging sends trees"):
        legacy.Robust(FedXgbBagging(), "median")


def measure_changes_with_partial_replies(shapes, places, rounds=1, of_first=None, **options):
    """Return the change of each array, if clients add 1 to the arrays at `places`."""
    start = [np.full(shape, 10.0 * place, np.float32) for place, shape in enumerate(shapes)]
    strategy, parameters = legacy.Robust(FedAvg(), f=2, **options), ndarrays_to_parameters(start)
    for number in range(1, rounds + 1):
        results = []
        for proxy, ins in strategy.configure_fit(number, parameters, make_client_manager()):
            own, step = (of_first, 1e6) if of_first and proxy.cid == "100" else (places, 1)
            arrays = [parameters_to_ndarrays(ins.parameters)[place] + step for place in own]
            results.append((proxy, FitRes(OK, ndarrays_to_parameters(arrays), 10, {})))
        parameters, _ = strategy.aggregate_fit(number, results, [])
    return [
        round(float((new - old).mean()), 3) for new, old in zip(parameters_to_ndarrays(parameters), start, strict=True)
    ]


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("places", [(0, 1), (0, 3), (1, 2), (2, 3), (0, 1, 3)])
def test_clients_may_leave_out_arrays_anywhere(places) -> None:
    assert measure_changes_with_partial_replies([(2, 3), 3, (3, 4), 4], places, rounds=2) == [
        2 * (place in places) for place in range(4)
    ]


@pytest.mark.parametrize(("shapes", "places"), [([3, 3, 3], (0, 2)), ([3, 3, 3], (1,)), ([2, 3, 3, 4], (0, 2, 3))])
def test_equal_shapes_need_the_places(shapes, places) -> None:
    with pytest.raises(FederationError, match=r"fits several of them: .* trained="):
        measure_changes_with_partial_replies(shapes, places)
    changes = measure_changes_with_partial_replies(shapes, places, trained=tuple(map(str, places)))
    assert changes == [int(place in places) for place in range(len(shapes))]


def test_the_start_of_a_model_with_equal_shapes_is_taken_with_one_warning(caplog) -> None:
    assert measure_changes_with_partial_replies([3, 3, 3], (0, 1)) == [1, 1, 0]
    assert caplog.text.count("the first ones") == 1


@pytest.mark.parametrize("own", [(1,), (0, 1), (0, 1, 2), (2,)])
def test_one_client_moves_no_array_by_its_choice_of_a_part(own) -> None:
    assert measure_changes_with_partial_replies([2, 3, 4], (0, 2), of_first=own) == pytest.approx([1, 0, 1], abs=0.5)
