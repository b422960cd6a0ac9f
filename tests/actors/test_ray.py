"""Workers on Ray: the contract, on a small cluster of this machine."""

import asyncio
import os
import signal
import subprocess
import sys
import tempfile
import threading
import warnings
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from byzflow.actors import ActorPool, ActorPoolConfig, SubTask, resolve, spawn
from byzflow.actors.conformance import CHECKS, _run_check, doze, echo, fail
from byzflow.errors import ActorError, WorkerDied
from tests.metadata_mock import MetadataMock
from tests.tiers import weekly_except
from tests.transport.hub_links import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(find_spec("ray") is None, reason="Ray is not installed")]


@dataclass
class ClusterStartEffects:
    """The effects of the start of the cluster."""

    metadata: MetadataMock  # has the requests of the cluster's processes
    own_requests: list[str]
    changed_variables: set[str]


@pytest.fixture(scope="module", autouse=True)
def cluster() -> Iterator[ClusterStartEffects]:
    """The cluster that `ray:` starts, for a user with an empty home and a device that Ray takes for a TPU."""
    with (
        warnings.catch_warnings(),
        tempfile.TemporaryDirectory(prefix="ray", dir="/tmp") as folder,
        pytest.MonkeyPatch.context() as patch,
    ):
        warnings.simplefilter("ignore")
        import ray
        import requests

        from byzflow_ray.cluster import join_cluster

        metadata = MetadataMock(Path(folder))
        settings = {"RAY_TMPDIR": folder, "RAY_OVERRIDE_RESOURCES": '{"CPU": 3, "TPU": 1}', "TPU_VISIBLE_CHIPS": "0"}
        for name, value in (metadata.variables | settings).items():
            patch.setenv(name, value)
        before = set(os.environ.items())
        with mock.patch.object(requests.Session, "send", side_effect=requests.ConnectionError) as send:
            join_cluster("local")
        changed = {name for name, _ in before ^ set(os.environ.items())}
        yield ClusterStartEffects(metadata, [call.args[0].url for call in send.call_args_list], changed)
        ray.shutdown()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("check", weekly_except(CHECKS, CHECKS[:2]), ids=lambda check: check.__name__)
def test_contract(check: Any) -> None:
    asyncio.run(_run_check(check, "ray:", {}))


@pytest.mark.filterwarnings("ignore")
def test_a_killed_actor_is_replaced() -> None:
    async def main() -> None:
        async with ActorPool([ActorPoolConfig("ray:", 2)]) as pool:
            pid = await pool.run_subtask(SubTask(os.getpid))
            os.kill(pid, signal.SIGKILL)
            tasks = [SubTask(echo, (k,), max_retries=3) for k in range(20)]
            assert await pool.run_many(tasks) == list(range(20))

    asyncio.run(main())


@pytest.mark.filterwarnings("ignore")
@pytest.mark.weekly
def test_a_pool_recovers_when_the_cluster_has_room_again(monkeypatch: pytest.MonkeyPatch) -> None:
    from byzflow_ray import backend

    def start_program() -> int:
        return subprocess.Popen(["sleep", "600"]).pid

    async def main() -> None:
        config = ActorPoolConfig("ray:", options={"num_cpus": 1})
        async with ActorPool(config) as pool:
            pid = await pool.run_subtask(SubTask(start_program))
            with monkeypatch.context() as patch:
                patch.setattr(backend, "PLACEMENT_TIMEOUT_S", 0.1)
                patch.setitem(config.options, "num_cpus", 100)
                with pytest.raises(WorkerDied, match="no room"):
                    await pool.run_subtask(SubTask(doze, (600,), timeout=0.1, max_retries=1))
            with pytest.raises(ValueError, match="no good") as caught:
                await pool.run_subtask(SubTask(fail, ("no good",)))
            assert caught.traceback[-1].name == "fail"
            await wait_until(lambda: not Path(f"/proc/{pid}/exe").exists())

    asyncio.run(main())


@pytest.mark.filterwarnings("ignore")
def test_workers_compute_the_losses_of_a_server() -> None:
    from tests.actors.validated_rounds import run_rounds, run_without_pool

    assert run_rounds(pool=ActorPool([ActorPoolConfig("ray:", 2)])) == run_without_pool()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.weekly
def test_a_broadcast_is_serialised_once() -> None:
    import ray
    import torch

    from byzflow_ray import backend

    async def main() -> None:
        async with ActorPool([ActorPoolConfig("ray:", 3)]) as pool:
            channel = await pool.open_channel("model")
            sender, *receivers = channel.workers
            for size, stored_objects in ((10, 0), (100_000, 1)):
                weights = torch.zeros(size)
                with (
                    mock.patch.object(backend, "pack_frame", wraps=backend.pack_frame) as pack,
                    mock.patch.object(ray, "put", wraps=ray.put) as put,
                ):
                    for _ in range(2):  # the same tensor, with other values
                        weights += 1
                        assert await channel.broadcast(sender, weights) == {}
                assert (pack.call_count, put.call_count) == (2, 2 * stored_objects)
                for name in receivers:
                    assert [(await channel.recv(name)).mean() for _ in range(2)] == [1, 2]

            with mock.patch.object(backend, "pack_frame", wraps=backend.pack_frame) as pack:
                sums = await pool.run_many([SubTask(torch.sum, (values,)) for values in (weights, weights, -weights)])
            assert (sums, pack.call_count) == ([200_000, 200_000, -200_000], 2)
            errors = await channel.broadcast(sender, (k for k in range(3)))
            assert [isinstance(error, TypeError) for error in errors.values()] == [True, True]

    asyncio.run(main())


def get_assigned_resources() -> dict[str, float]:
    import ray

    return dict(ray.get_runtime_context().get_assigned_resources())


@pytest.mark.filterwarnings("ignore")
@pytest.mark.weekly
def test_a_task_reserves_its_resources() -> None:
    async def main() -> None:
        tasks = resolve("ray:", num_cpus=1.5, memory=1e6).tasks(None)
        assert tasks is not None
        async with tasks:
            assert tasks.size == 2  # of 3 CPUs
            assert await tasks.run_subtask(SubTask(get_assigned_resources)) == {"CPU": 1.5, "memory": 1e6}

    asyncio.run(main())


@pytest.mark.filterwarnings("ignore")
@pytest.mark.weekly
def test_a_process_ends_after_a_task_with_an_accelerator() -> None:
    async def list_task_pids(count: int, **options: object) -> list[int]:
        tasks = resolve("ray:", **options).tasks(1)
        assert tasks is not None
        async with tasks:
            return [await tasks.run_subtask(SubTask(os.getpid)) for _ in range(count)]

    asyncio.run(list_task_pids(1))  # the cluster then knows the function without a limit of calls
    assert len(set(asyncio.run(list_task_pids(2, resources={"TPU": 1})))) == 2


def test_a_cluster_that_byzflow_starts_is_for_this_program_alone(tmp_path: Path) -> None:
    """Scheduler and workers listen on this host only, and run no code of a second program."""
    import ray

    psutil = pytest.importorskip("psutil")
    from ray._raylet import AuthenticationMode, get_authentication_mode

    listen_addresses = set[str]()
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with suppress(psutil.NoSuchProcess):  # Ray starts and ends some all the time
            listen_addresses |= {
                connection.laddr.ip for connection in process.net_connections("inet") if connection.status == "LISTEN"
            }
    assert listen_addresses
    assert all(ip.removeprefix("::ffff:").startswith("127.") for ip in listen_addresses)
    assert get_authentication_mode() == AuthenticationMode.TOKEN
    program = (
        "import sys; from ray._raylet import GcsClient; "
        f"print(GcsClient(address={ray.get_runtime_context().gcs_address!r}).internal_kv_keys(b'', b'fun', timeout=30))"
    )
    tokenless_environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")} | {
        "HOME": str(tmp_path)
    }
    for environment, is_admitted in ((dict(os.environ), True), (tokenless_environment, False)):
        result = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True)
        assert (result.returncode == 0) == is_admitted, result.stderr[-500:]


@pytest.mark.filterwarnings("ignore")
def test_no_process_asks_a_metadata_address_and_the_home_stays(cluster: ClusterStartEffects) -> None:
    import ray
    from ray._private import services
    from ray._private.accelerators import tpu

    async def find_home() -> Path:
        tasks = resolve("ray:", resources={"TPU": 1}).tasks(None)
        assert tasks is not None
        async with tasks:
            return await tasks.run_subtask(SubTask(Path.home))

    assert ray.cluster_resources()["TPU"] == 1
    assert asyncio.run(find_home()) == cluster.metadata.home
    assert cluster.metadata.has_watched("default_worker.py")
    assert cluster.metadata.list_requests() + cluster.own_requests == []
    assert not list(cluster.metadata.home.glob("*ray*"))
    assert all(name.startswith("RAY_") or name == "PYTHONBREAKPOINT" for name in cluster.changed_variables)  # Ray's
    assert (services.start_api_server.__module__, tpu._get_tpu_metadata.__module__) == (services.__name__, tpu.__name__)


def test_wrong_options_are_refused() -> None:
    options: dict[str, Any]
    for url, options in (("ray:x", {}), ("ray:", {"cpus": 2})):
        with pytest.raises(ActorError, match="a Ray worker is 'ray:'"):
            resolve(url, **options)
    with pytest.raises(WorkerDied, match="never started"):
        asyncio.run(resolve("ray:").call(echo, (1,)))


@pytest.mark.filterwarnings("ignore")
def test_no_call_overtakes_a_broadcast() -> None:
    class WeightHolder:
        def load_weights(self, weights: Any) -> None:
            self.number = int(weights[0])

        def read_number(self) -> int:
            return self.number

    async def main() -> None:
        async with (
            await spawn(WeightHolder, backend="ray:") as first,
            await spawn(WeightHolder, backend="ray:") as second,
        ):
            with pytest.raises(TypeError):  # a frame that is never sent holds up no other
                await first.load_weights(threading.Lock())
            for number in range(20):
                weights = np.full(250_000, number)
                answers = await asyncio.gather(
                    first.load_weights(weights), second.load_weights(weights), first.read_number(), second.read_number()
                )
                assert answers[2:] == [number, number]

    asyncio.run(main())


@pytest.mark.filterwarnings("ignore")
@pytest.mark.weekly
def test_flower_clients_keep_their_state_when_an_actor_dies() -> None:
    from tests.flower.call_counting_grid import make_call_counting_grid, request_call_counts

    with make_call_counting_grid(on="ray:", jobs=1) as grid:
        assert request_call_counts(grid, [1, 2, 3], kill=2) == [(1, 1), (3, 1)]
        assert request_call_counts(grid, [1, 2, 3]) == [(1, 2), (2, 1), (3, 2)]


@pytest.mark.weekly
@pytest.mark.filterwarnings("ignore")
def test_a_ring_of_red_restarts_an_actor_and_finishes_without_it(tmp_path: Path) -> None:
    import ray

    from tests.compat.red_ring import ROUNDS, compute_crash_free_averages, count_node_starts, make_ring_federation

    def list_placement_groups() -> list[Any]:
        return [group for group in ray.util.placement_group_table().values() if group["state"] == "CREATED"]

    with make_ring_federation(tmp_path / "lives", [3, ROUNDS - 2], 3, backend="ray:", min_nodes=2) as federation:
        results = federation.train(blocking=True)
        assert [(len(group["bundles"]), group["strategy"]) for group in list_placement_groups()] == [(3, "PACK")]
    assert count_node_starts(tmp_path / "lives", 1) == 2
    assert results[1] is None
    assert [results[0]["x"], results[2]["x"]] == pytest.approx(
        compute_crash_free_averages(3)[::2]
    )  # three agree after one round
    assert float(federation.pull_version(1)["model"]["x"]) == pytest.approx(compute_crash_free_averages(3)[1])
    assert federation.pull_version(1)["n_version"] == 3 + ROUNDS - 2
    assert not list_placement_groups()
