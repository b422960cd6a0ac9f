"""Workers with a GPU; on the CPU where there is none."""

import asyncio
import warnings
from contextlib import nullcontext
from typing import Any

import pytest
import torch

from byzflow.actors import ActorPool, ActorPoolConfig, SubTask, resolve
from byzflow.actors.conformance import CHECKS, Account, _run_check, echo
from byzflow.actors.cuda import _run_on_stream
from byzflow.actors.thread import ThreadBackend
from byzflow.errors import ActorError

HAS_GPU = torch.cuda.is_available()


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_contract(check: Any) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore" if not HAS_GPU else "error")
        asyncio.run(_run_check(check, "cuda:0", {}))


def test_without_a_gpu_it_says_so_and_counts_as_cpu() -> None:
    async def main() -> None:
        pool = ActorPool([ActorPoolConfig("cuda:99")])
        with pytest.warns(UserWarning, match=r"'cuda-0'.*no GPU 99.*CPU"):
            await pool.start()
        assert await pool.run_subtask(SubTask(echo, (1,), affinity="cpu", require=True)) == 1
        with pytest.raises(ActorError, match="no worker for 'gpu'"):
            await pool.run_subtask(SubTask(echo, (1,), affinity="gpu", require=True))
        await pool.shutdown()

    asyncio.run(main())


class StreamReporter:
    def get_stream_id(self) -> int:
        return int(torch.cuda.current_stream().cuda_stream)


@pytest.mark.skipif(not HAS_GPU, reason="no GPU here")
def test_work_stays_on_the_device() -> None:
    async def main() -> None:
        worker = resolve("cuda:0", share=0.5)
        await worker.start("w")
        tensor = await worker.call(lambda: torch.ones(3, device="cuda") * 2)
        assert tensor.device == torch.device("cuda", 0)
        assert tensor.tolist() == [2, 2, 2]
        number, _ = await worker.create(StreamReporter, (), {})  # objects live there too
        assert await worker.invoke(number, "get_stream_id", (), {}) not in (0, torch.cuda.default_stream().cuda_stream)
        await worker.close()

    asyncio.run(main())


@pytest.mark.parametrize("error", [None, ValueError("no good")])
def test_a_call_begins_after_its_arguments_were_made_and_ends_after_its_work(
    monkeypatch: pytest.MonkeyPatch, error: Exception | None
) -> None:
    """The order of what is asked of the GPU, which also holds where there is none."""
    order: list[Any] = []

    class RecordingStream:
        def wait_stream(self, other: Any) -> None:
            order.append(("waits for", other))

        def synchronize(self) -> None:
            order.append("is done")

    def record_run_or_raise() -> None:
        order.append("runs")
        if error is not None:
            raise error

    monkeypatch.setattr(torch.cuda, "device", lambda device: nullcontext())
    monkeypatch.setattr(torch.cuda, "stream", lambda stream: nullcontext())
    monkeypatch.setattr(torch.cuda, "default_stream", lambda device: f"the default of {device}")
    with nullcontext() if error is None else pytest.raises(ValueError, match="no good"):
        _run_on_stream(torch.device("cuda", 1), RecordingStream(), record_run_or_raise)  # type: ignore[arg-type]
    assert order == [("waits for", "the default of cuda:1"), "runs", "is done"]


@pytest.mark.skipif(not HAS_GPU, reason="no GPU here")
def test_a_call_waits_for_kernels_that_compute_its_arguments() -> None:
    async def main() -> None:
        worker = resolve("cuda:0")
        await worker.start("w")
        for _ in range(10):
            x = torch.zeros(1 << 20, device="cuda")
            torch.cuda._sleep(100_000_000)  # type: ignore[no-untyped-call]
            x += 1
            assert await worker.call(lambda x=x: x.sum().item()) == 1 << 20
        await worker.close()

    asyncio.run(main())


def test_wrong_options_are_refused() -> None:
    for url, options in (("cuda:x", {}), ("cuda:0", {"count": 2}), ("cuda:0", {"share": 0.0})):
        with pytest.raises(ActorError, match="GPU worker"):
            resolve(url, **options)


def test_the_around_hook_also_wraps_methods_of_objects() -> None:
    wrapped_functions = []

    def record_and_call(fn: Any) -> Any:
        wrapped_functions.append(fn.func)
        return fn()

    async def main() -> None:
        worker = ThreadBackend()
        worker.around = record_and_call
        await worker.start("w")
        number, _ = await worker.create(Account, (), {})
        await worker.invoke(number, "add", (1.0,), {})
        await worker.call(echo, (1,))
        await worker.close()

    asyncio.run(main())
    assert len(wrapped_functions) == 3
    assert wrapped_functions[-1] is echo


@pytest.fixture
def limits(monkeypatch):
    """The memory limits of a stand-in for a GPU, oldest first. The program has set the first."""
    limits = [0.5]
    monkeypatch.setattr("byzflow.actors.cuda._limits", {})
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "Stream", lambda device: None)
    monkeypatch.setattr(torch.cuda, "set_per_process_memory_fraction", lambda share, device: limits.append(share))
    monkeypatch.setattr(torch.cuda, "get_per_process_memory_fraction", lambda device: limits[-1])
    return limits


def test_the_lowest_share_holds_until_its_worker_closes(limits):
    async def main():
        workers = [resolve("cuda:0", share=share) for share in (1, 0.75, 0.25, 0.375)]
        for worker, expected in zip(workers, (0.5, 0.5, 0.25, 0.25), strict=True):
            await worker.start("w")
            assert limits[-1] == expected
        for worker, expected in zip(workers, (0.25, 0.25, 0.375, 0.5), strict=True):
            await worker.close()
            assert limits[-1] == expected

    asyncio.run(main())


def test_a_limit_that_the_program_sets_beside_a_worker_stays(limits):
    async def main():
        async with ActorPool(ActorPoolConfig("cuda:0", options={"share": 0.25})):
            limits.append(0.875)

    asyncio.run(main())
    assert limits[-1] == 0.875
