"""Exchange of small tensors between the hosts of ranks whose group takes only tensors of a GPU, as with NCCL.

Through the GPU, each such message would make the host wait. So the ranks open a side group of gloo at their first
message. If any rank cannot, all send through their devices.
"""

import secrets
from datetime import timedelta
from logging import getLogger
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from byzflow.common.torch_internals import get_default_store, get_group_timeout, set_backend_timeout
from byzflow.errors import format_error

log = getLogger("byzflow_lightning")
CONNECT_TIMEOUT = timedelta(seconds=60)
_SIDE_GROUPS: WeakKeyDictionary[dist.ProcessGroup, Any] = WeakKeyDictionary()


def takes_host_tensors(group: dist.ProcessGroup, device: torch.device) -> bool:
    return device.type == "cpu" or "cpu:" in dist.get_backend_config(group)


def get_side_group(group: dist.ProcessGroup, device: torch.device) -> Any:
    """Return a backend of gloo with the ranks of a group, or None on all of them. Every rank must call this."""
    if group not in _SIDE_GROUPS:
        _SIDE_GROUPS[group] = _open_side_group(group, device)
    side_group = _SIDE_GROUPS[group]
    if side_group is not None and not torch.compiler.is_compiling():  # the program may have set another timeout
        set_backend_timeout(side_group, get_group_timeout(group, device))
    return side_group


def _open_side_group(group: dist.ProcessGroup, device: torch.device) -> Any:
    """Connect with a short timeout first: a rank that cannot be reached must not hold the others for long."""
    nonce = compute_maximum(secrets.randbits(62), group, device)  # the store may outlive a restart of the ranks
    side_group = None
    for attempt, timeout in enumerate((CONNECT_TIMEOUT, get_group_timeout(group, device))):
        prefix, reason = f"byzflow/side/{nonce}/{attempt}", ""
        store = dist.PrefixStore(prefix, get_default_store())  # type: ignore[attr-defined]
        try:
            side_group = dist.ProcessGroupGloo(store, group.rank(), group.size(), timeout)
        except (RuntimeError, AttributeError) as error:  # torch may be built without gloo
            reason = format_error(error)
        if compute_maximum(bool(reason), group, device):
            if group.rank() == 0:
                log.warning(
                    "the ranks cannot connect by gloo (%s), so small messages go through %s, which is slower: set "
                    "GLOO_SOCKET_IFNAME to the network interface of each machine",
                    reason or "another rank has failed",
                    device.type,
                )
            return None
    return side_group


def compute_maximum(number: int, group: dist.ProcessGroup, device: torch.device) -> int:
    value: Tensor = torch.tensor([number], dtype=torch.int64, device=device)
    dist.all_reduce(value, dist.ReduceOp.MAX, group)
    return int(value)
