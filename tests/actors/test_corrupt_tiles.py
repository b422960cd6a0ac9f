"""An invalid shape, partial sum or result of a tile raises an error that names its worker."""

import asyncio
from typing import Any

import pytest
import torch
from torch import Tensor

from byzflow.actors import ActorPool, ActorPoolConfig
from byzflow.actors import tiles as tiles_module
from byzflow.actors.tcp import ActorServer
from byzflow.actors.tiles import hold
from byzflow.errors import ActorError
from tests.actors.seeded_tiles import SeededTile


class CorruptTile(SeededTile):
    """Applies the named corruption to its shape, its partial sums or its result."""

    def __init__(self, n: int, d: int, start: int, stop: int, corruption: str) -> None:
        super().__init__(n, d, start, stop)
        self.corruption = corruption

    def shape(self) -> list[Any]:
        n, leaves = super().shape()
        return SHAPE_CORRUPTIONS[self.corruption](n, leaves) if self.corruption in SHAPE_CORRUPTIONS else [n, leaves]

    async def turn(self, total: Tensor | None) -> Any:
        if self.corruption == "endless sums":
            return torch.zeros(1, dtype=torch.float64)
        part = await super().turn(total)
        return (
            part if part is None or self.corruption not in SUM_CORRUPTIONS else SUM_CORRUPTIONS[self.corruption](part)
        )

    async def run(self, *arguments: Any) -> Any:
        part = await super().run(*arguments)
        return RESULT_CORRUPTIONS[self.corruption](part) if self.corruption in RESULT_CORRUPTIONS else part


SHAPE_CORRUPTIONS: dict[str, Any] = {
    "a leaf that is no list": lambda n, leaves: [n, [5]],
    "a leaf of words": lambda n, leaves: [n, [["long", "float32"]]],
    "a dtype that is a list": lambda n, leaves: [n, [[5, ["float32"]]]],
    "no rows": lambda n, leaves: [0, leaves],
    "no shape": lambda n, leaves: None,
}
SUM_CORRUPTIONS: dict[str, Any] = {
    "NaN in a sum": lambda part: part.index_fill(0, torch.tensor([3]), torch.nan),
    "Inf in a sum": lambda part: part.index_fill(0, torch.tensor([0]), -torch.inf),
    "a sum of float32": lambda part: part.float(),
    "a sum of another shape": lambda part: part[:3],
    "a sum with a gradient": lambda part: part.index_fill(0, torch.tensor([3]), torch.nan).requires_grad_(),
    "words for a sum": lambda part: "no",
}
RESULT_CORRUPTIONS: dict[str, Any] = {
    "no result": lambda part: None,
    "a result that lacks a part": lambda part: {name: part[name] for name in part if name != "rejected"},
    "values of another dtype": lambda part: part | {"value": [leaf.double() for leaf in part["value"]]},
    "values of another shape": lambda part: part | {"value": [leaf[:, 1:] for leaf in part["value"]]},
    "values that are none": lambda part: part | {"value": [None]},
    "numbers for values": lambda part: part | {"value": 5},
    "no values": lambda part: part | {"value": []},
    "a hundred answers": lambda part: part | {"value": [leaf.repeat(100, 1) for leaf in part["value"]]},
    "other rejected rows": lambda part: part | {"rejected": [1]},
    "rejected rows that are none": lambda part: part | {"rejected": ["all"]},
    "weights that are not finite": lambda part: part | {"weights": torch.full((9,), torch.nan).double()},
    "other weights": lambda part: part | {"weights": torch.ones(9).double()},
    "a state of its own": lambda part: part | {"state": {"surprise": 1}},
    "vectors of its own": lambda part: part | {"vectors": {"momenta": [True, [1] * 9, []]}},
    "another rule": lambda part: part | {"operator": "mean"},
}


@pytest.mark.slow
@pytest.mark.parametrize("corrupt_index", [0, 1, 2])
def test_an_invalid_tile_result_raises_and_names_the_worker(corrupt_index: int) -> None:
    async def main() -> None:
        async with (
            asyncio.timeout(300),
            ActorServer("tcp://127.0.0.1:0", allow=[SeededTile, CorruptTile]) as server,
            ActorPool([ActorPoolConfig(server.url, 3)]) as pool,
        ):
            for corruption in [*SHAPE_CORRUPTIONS, *SUM_CORRUPTIONS, *RESULT_CORRUPTIONS]:
                tiles = {
                    f"tcp-{k}": (9, 30, 10 * k, 10 * k + 10, corruption if k == corrupt_index else "") for k in range(3)
                }
                with pytest.raises(ActorError) as caught:
                    async with await hold(pool, tiles, CorruptTile) as held:
                        await held.explain("krum(f=2)")
                message = " ".join([str(caught.value), *getattr(caught.value, "__notes__", [])])
                assert f"'tcp-{corrupt_index}'" in message, (corruption, message)
                assert "\n" not in message
            async with await hold(pool, tiles | {f"tcp-{corrupt_index}": (9, 30, 0, 10, "")}, CorruptTile) as held:
                await held.explain("krum(f=2)")  # and the pool is whole

    asyncio.run(main())


def test_a_worker_alone_that_sends_no_sum_is_named() -> None:
    async def main() -> None:
        async with asyncio.timeout(300), ActorPool([ActorPoolConfig("thread:", 1)]) as pool:
            held = await hold(pool, {"thread-0": (9, 30, 0, 30, "words for a sum")}, CorruptTile)
            with pytest.raises(ActorError, match=r"'thread-0'.*invalid.*sum: 'no'"):
                await held.aggregate("krum(f=2)")

    asyncio.run(main())


def test_one_worker_alone_cannot_have_sums_added_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tiles_module, "MAX_SUMS_PER_RUN", 50)

    async def main() -> None:
        async with asyncio.timeout(300), ActorPool([ActorPoolConfig("thread:", 1)]) as pool:
            held = await hold(pool, {"thread-0": (9, 30, 0, 30, "endless sums")}, CorruptTile)
            with pytest.raises(ActorError, match=r"\['thread-0'\].* 50 sums"):
                await held.aggregate("krum(f=2)")

    asyncio.run(main())
