"""The bytes of a tensor depend on its values, and not on its strides."""

from types import SimpleNamespace

import pytest
import torch

from byzflow.aggregation.state import hash_tensors
from byzflow.common.arrays.array_bytes import array_to_bytes
from byzflow.common.arrays.numerics import view_as_bytes
from byzflow.federation.processes.buffers import SharedBuffers
from byzflow.graph.session import hash_content

TABLE = torch.arange(12.0).reshape(3, 4)


def pack_buffer(tensor):
    module = torch.nn.Module()
    module.register_buffer("mean", tensor)
    module.register_buffer("count", torch.tensor(1))
    return SharedBuffers(module, SimpleNamespace(limits=SimpleNamespace(body=4096))).pack()[0].tolist()


@pytest.mark.parametrize(
    "tensor",
    [TABLE[:1, 1], TABLE[:0, 1], TABLE[:, 1], TABLE.T, TABLE[1, 1], TABLE[1, 1].expand(1), TABLE[1, 1].expand(3)],
    ids=["one value", "no value", "column", "transposed", "scalar", "stride 0", "expanded"],
)
def test_strides_do_not_change_the_bytes(tensor):
    assert view_as_bytes(tensor).numpy().tobytes() == tensor.numpy().tobytes()
    dense = torch.tensor(tensor.tolist())
    for encode in (array_to_bytes, hash_content, pack_buffer, lambda value: hash_tensors({"mean": value})):
        assert encode(tensor) == encode(dense)
