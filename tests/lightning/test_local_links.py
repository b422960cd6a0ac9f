"""The Unix sockets between the ranks of one machine, with a thread or a bare socket for each other rank."""

import os
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from byzflow_lightning.reducer.host import local_links
from byzflow_lightning.reducer.host.local_links import LocalLinks

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems send through gloo")


def connect_ranks(stack, prefixes):
    """Return the sockets of each rank, or None if a rank has failed."""
    sockets = [{} for _ in prefixes]
    ranks = [local_links._connect_ranks(p, k, len(prefixes), sockets[k], stack) for k, p in enumerate(prefixes)]
    return None if any(map(any, zip(*ranks, strict=True))) else sockets


@pytest.fixture
def address_prefix(tmp_path):
    return f"\0byzflow/test/{os.getpid()}/{tmp_path.name}"


@pytest.fixture
def rank_sockets(address_prefix):
    with ExitStack() as stack:
        yield connect_ranks(stack, 3 * [address_prefix])


@pytest.mark.medium
@pytest.mark.parametrize("size", [0, 1, 1_000_001])
def test_ranks_get_the_rows_of_all_in_each_exchange(rank_sockets, size):
    expected = torch.randn(4, 3, size, generator=torch.Generator().manual_seed(0)).bfloat16()

    def gather_on_rank(rank):
        links = LocalLinks(rank, rank_sockets[rank], lambda: 300, [0, 1, 2])
        return links, torch.stack([links.gather(torch.zeros_like(rows), rows[rank]) for rows in expected])

    with ThreadPoolExecutor(3) as pool:
        for _, rows in list(pool.map(gather_on_rank, range(3))):
            assert rows.equal(expected)


@pytest.mark.parametrize(
    ("break_link", "timeout_s", "reason"),
    [
        (lambda link: link.shutdown(socket.SHUT_WR), 300, "rank 6 has ended"),
        (lambda link: link.send((1 << 60).to_bytes(8)), 300, "rank 6 are at different points of their programs"),
        (lambda link: link.send((8).to_bytes(8) + b"half"), 0.01, "no answer in 0.01 s from rank 6$"),
    ],
)
def test_a_failed_exchange_raises_and_ends_the_links(rank_sockets, break_link, timeout_s, reason):
    links = LocalLinks(0, rank_sockets[0], lambda: timeout_s, [4, 5, 6])
    rank_sockets[1][0].send((8).to_bytes(8) + bytes(8))
    break_link(rank_sockets[2][0])
    for text in (reason, "an earlier exchange has failed"):
        with pytest.raises(dist.DistNetworkError, match=text):
            links.gather(torch.zeros(3, 2), torch.ones(2))


def test_ranks_of_another_machine_or_user_get_no_links(address_prefix):
    with ExitStack() as stack:
        assert connect_ranks(stack, [address_prefix, address_prefix, f"{address_prefix}/other machine"]) is None
    with ExitStack() as stack, mock.patch.object(os, "geteuid", return_value=os.geteuid() + 1):
        assert connect_ranks(stack, 3 * [f"{address_prefix}/again"]) is None
