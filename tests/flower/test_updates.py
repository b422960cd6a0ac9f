"""Updates are formed a tile at a time: right for every dtype and rule, without a second copy of the replies."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.errors import FederationError
from byzflow_flower import Robust
from byzflow_flower.internals import set_server_identity
from tests.flower.federation import make_reply, to_numpy, to_record
from tests.tiers import weekly_case

ROOT = Path(__file__).parents[2]
NODES = [11, 12, 13, 14, 15, 16, 17]
SPECS = ["mean", "trimmed_mean(f=2)", "krum(f=2)", "cge(f=2)", "centered_clipping(tau=0.5)", "nnm(f=2) | median"]


class NodeIdsOnlyGrid:
    """As much of a grid as choosing nodes needs."""

    def get_node_ids(self) -> list[int]:
        return NODES


def make_sent_and_client_models(dtype: type) -> tuple[dict[str, np.ndarray], list[dict[str, np.ndarray]]]:
    """A model, and one a client that lies a small step from it."""
    rng = np.random.default_rng(0)
    shapes = {"layer.weight": (40, 30), "layer.bias": (30,)}
    sent = {name: rng.normal(size=shape).astype(dtype) for name, shape in shapes.items()}
    clients = [{n: (v + 0.01 * rng.normal(size=v.shape)).astype(dtype) for n, v in sent.items()} for _ in NODES]
    return sent, clients


def aggregate_one_round(
    strategy: Robust, sent: dict[str, np.ndarray], clients: list[dict[str, np.ndarray]]
) -> tuple[ArrayRecord, MetricRecord]:
    set_server_identity()
    messages = list(strategy.configure_train(1, to_record(sent), ConfigRecord(), NodeIdsOnlyGrid()))
    answers = {message.metadata.dst_node_id: message for message in messages}
    replies = [
        make_reply(answers[node], arrays, {"num-examples": 5}) for node, arrays in zip(NODES, clients, strict=True)
    ]
    arrays, metrics = strategy.aggregate_train(1, replies)
    assert arrays is not None
    assert metrics is not None
    return arrays, metrics


@pytest.mark.sweep(quick=11)
@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64])
@pytest.mark.parametrize("spec", SPECS)
def test_the_model_moves_by_the_aggregate_of_the_updates(spec: str, dtype: type) -> None:
    sent, clients = make_sent_and_client_models(dtype)
    model = to_numpy(aggregate_one_round(Robust(FedAvg(), spec), sent, clients)[0])
    wide = [{name: v.astype(np.float64) - sent[name] for name, v in arrays.items()} for arrays in clients]
    update = byzflow.aggregate(spec, wide)
    for name, values in sent.items():
        assert model[name].dtype == dtype
        rounding = 4 * np.finfo(dtype).eps
        np.testing.assert_allclose(model[name], values + update[name], rtol=rounding, atol=rounding)


def test_numbers_whose_difference_overflows_are_named() -> None:
    sent, clients = make_sent_and_client_models(np.float32)
    sent["layer.bias"][3] = -3e38
    for arrays in clients:
        arrays["layer.bias"][3] = -3e38
    clients[2]["layer.bias"][3] = 3e38
    strategy = Robust(FedAvg(), "median", f=1)
    model = to_numpy(aggregate_one_round(strategy, sent, clients)[0])
    assert [(r.node_id, r.reason) for r in strategy.audit[0].rejected] == [
        (NODES[2], "array 'layer.bias' holds 1 NaN or Inf")
    ]
    assert np.isfinite(model["layer.weight"]).all()


def test_numbers_whose_squares_overflow_count() -> None:
    sent, clients = make_sent_and_client_models(np.float32)
    clients[2]["layer.bias"][:] = 1e30
    strategy = Robust(FedAvg(), "krum", f=1)
    aggregate_one_round(strategy, sent, clients)
    assert not strategy.audit[0].rejected
    assert strategy.audit[0].weights[NODES[2]] == 0


def test_a_model_that_is_lost_already_ends_the_run_with_a_reason() -> None:
    sent, clients = make_sent_and_client_models(np.float32)
    sent["layer.bias"][3] = np.nan
    with pytest.raises(FederationError, match=r"initial model.*'layer.bias' holds 1 NaN"):
        aggregate_one_round(Robust(FedAvg(), "median", f=1), sent, clients)


PEAK_MEMORY_PROGRAM = """
import sys
from benchmarks.speed.operators.flower_step import build
from benchmarks.speed.operators.contestants import rows_of, small
from benchmarks.speed.operators.memory import peak
from benchmarks.speed.operators.workloads import Workload
workload = Workload("flower", sys.argv[1], sys.argv[1], 10, 2_000_000, 2, leaves=int(sys.argv[2]))
first, given = build(small(workload), "byzflow", rows_of(small(workload)))
first(given)
rows = rows_of(workload)
run, given = build(workload, "byzflow", rows)
print(peak(lambda: run(given))[2])
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the peak can be measured on Linux alone")
@pytest.mark.parametrize(
    ("rule", "arrays"), [weekly_case("trimmed_mean", 600), weekly_case("krum", 1000), ("nnm | median", 1000)]
)
def test_a_round_needs_about_one_and_a_half_models_besides_replies_and_result(rule: str, arrays: int) -> None:
    """Also with many small arrays, whose objects take as much memory as their numbers."""
    command = [sys.executable, "-c", PEAK_MEMORY_PROGRAM, rule, str(arrays)]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=900, check=True)
    model = 4 * 2_000_000
    assert model < int(process.stdout) < 2.85 * model  # with the result, and room for an arena of the allocator


@pytest.mark.parametrize("dtype", [np.float16, np.float32])
def test_replies_in_the_order_of_fortran_give_the_same_model(dtype: type) -> None:
    sent, clients = make_sent_and_client_models(dtype)
    transposed = [{name: np.asfortranarray(values) for name, values in arrays.items()} for arrays in clients]
    expected, model = (
        to_numpy(aggregate_one_round(Robust(FedAvg(), f=2), sent, replies)[0]) for replies in (clients, transposed)
    )
    assert all(np.array_equal(model[name], expected[name]) for name in sent)
