"""The server of nodes in processes gets BatchNorm's statistics, and other buffers, as the median of the workers'."""

import asyncio
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import byzflow
from byzflow.federation.processes.buffers import BUFFERS, SharedBuffers
from byzflow.federation.processes.process_roles import Server, Worker
from byzflow.peers.network.protocol import Contract
from tests.federation.loopback_nodes import make_config, make_deployment, make_processes, run_processes

MEAN_KEY, COUNT_KEY = "0.running_mean", "0.num_batches_tracked"
CONTRACT = Contract("run", "schema", 23)


def make_batchnorm_model() -> nn.Module:
    return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3))


def make_batchnorm_deployment(folder: Path, **more: Any) -> Any:
    keys = {
        "model.name": f"{__name__}:make_batchnorm_model",
        "model.file": str(folder / "m.safetensors"),
        "aggregation.f": 1,
    }
    return make_deployment(make_config(keys | {key.replace("__", "."): value for key, value in more.items()}))


def get_buffers(worker: Any) -> dict[str, torch.Tensor]:
    return dict(worker._buffers._module.named_buffers())


def pack_filled_buffers(**values: float) -> Any:
    net = make_batchnorm_model()
    for name, value in values.items():
        getattr(net[0], name).fill_(value)
    return SharedBuffers(net, CONTRACT).pack()


@pytest.mark.medium
@pytest.mark.parametrize("more", [{}, {"federation__bits": 16, "model__keep": "best", "federation__rounds": 1}])
def test_the_server_tests_and_saves_the_median(tmp_path: Path, more: Any) -> None:
    warnings: list[str] = []
    processes = make_processes(make_batchnorm_deployment(tmp_path, **more), warn=warnings.append)
    outcomes = asyncio.run(run_processes(processes.values()))
    server, *workers = processes.values()
    saved = load_file(tmp_path / "m.safetensors")
    for name in (MEAN_KEY, "0.running_var"):
        torch.testing.assert_close(saved[name], byzflow.aggregate("median", [get_buffers(w)[name] for w in workers]))
    assert saved[COUNT_KEY] == 5 * outcomes["server"].rounds
    net = make_batchnorm_model().eval()
    net.load_state_dict(saved)
    loss = nn.functional.cross_entropy(net(server.model.test.test_x), server.model.test.test_y)
    assert server.history[-1].metrics["loss"] == pytest.approx(loss.item())
    assert not warnings


@pytest.mark.medium
def test_a_resumed_run_and_its_new_workers_go_on_from_the_saved_buffers(tmp_path: Path) -> None:
    more = {"federation__checkpoint": str(tmp_path / "saved"), "federation__resume": True}
    asyncio.run(run_processes(make_processes(make_batchnorm_deployment(tmp_path, **more)).values()))
    saved = load_file(tmp_path / "m.safetensors")
    warnings: list[str] = []
    assert (
        Server(make_batchnorm_deployment(tmp_path, **more), warn=warnings.append)
        .model.trained()[MEAN_KEY]
        .equal(saved[MEAN_KEY])
    )
    assert not warnings
    asyncio.run(
        run_processes(make_processes(make_batchnorm_deployment(tmp_path, federation__rounds=3, **more)).values())
    )
    assert load_file(tmp_path / "m.safetensors")[COUNT_KEY] == 15


class CorruptBuffersWorker(Worker):
    def _send_buffers(self, round: int) -> None:
        self.network.post(
            ["server"], BUFFERS, pack_filled_buffers(running_mean=1e9, running_var=-1, num_batches_tracked=-7), round
        )


class WorkerWithoutBuffers(Worker):
    """A worker that sends no buffers."""

    def _list_message_checks(self) -> Any:
        return {type: rule for type, rule in super()._list_message_checks().items() if type != BUFFERS}


def test_a_wrong_worker_cannot_choose_them_while_an_honest_one_is_gone(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr("byzflow.federation.processes.process_roles.Server._wait_for_quorum", wait_for_two_workers)
    deployment = make_batchnorm_deployment(tmp_path, nodes__count=3, federation__rounds=1)
    server, honest = Server(deployment), Worker(deployment, 0)
    asyncio.run(run_processes([server, honest, CorruptBuffersWorker(deployment, 1)]))
    saved, own = server.model.trained(), get_buffers(honest)
    assert saved[MEAN_KEY].equal(own[MEAN_KEY].clamp(min=0))  # between the honest value and the last one
    assert saved["0.running_var"].equal(own["0.running_var"].clamp(max=1))
    assert saved[COUNT_KEY] == 0


async def wait_for_two_workers(server: Server) -> None:
    await server._wait_until(lambda: len(server.network.lines) == 2, None)


@pytest.mark.medium
@pytest.mark.parametrize(("old", "count"), [(1, 10), (3, 0)])
def test_workers_without_buffers_take_part(tmp_path: Path, old: int, count: int) -> None:
    deployment, warnings = make_batchnorm_deployment(tmp_path), []
    server = Server(deployment, warn=warnings.append)
    workers = [(WorkerWithoutBuffers if id < old else Worker)(deployment, id) for id in range(4)]
    outcomes = asyncio.run(run_processes([server, *workers]))
    assert len({outcome.digest for outcome in outcomes.values()}) == 1
    assert server.model.trained()[COUNT_KEY] == count
    assert ["2 workers, and 1 sent" in line for line in warnings] == ([] if count else [True])


@pytest.mark.parametrize("wrong", [math.nan, math.inf])
def test_nan_and_inf_do_not_count(wrong: float) -> None:
    claims = [pack_filled_buffers(running_mean=value) for value in (wrong, 2, 4)]
    medians = SharedBuffers(make_batchnorm_model(), CONTRACT).compute_medians(claims, 0)
    assert medians[f"buffer/{MEAN_KEY}"].tolist() == [3] * 4


def test_masks_and_large_integers_stay_exact_and_large_buffers_stay_at_home() -> None:
    net = nn.Module()
    arrays = {"mask": torch.tensor([-math.inf, 0]), "flags": torch.tensor([True]), "seed": torch.tensor(2**62 + 1)}
    for name, array in (arrays | {"half": torch.ones(1, dtype=torch.bfloat16), "large": torch.ones(999)}).items():
        net.register_buffer(name + "_", array)
    buffers = SharedBuffers(net, CONTRACT)
    medians = buffers.compute_medians([buffers.pack()] * 2, 0)
    assert all(medians[f"buffer/{name}_"].equal(array) for name, array in arrays.items())
    assert buffers.too_large == ["large_"]


@pytest.mark.parametrize("value", [None, [], [None], [torch.zeros(40)], [torch.zeros(39, dtype=torch.uint8)]])
def test_malformed_buffers_are_refused(value: Any) -> None:
    assert SharedBuffers(make_batchnorm_model(), CONTRACT).check(CONTRACT, value)
