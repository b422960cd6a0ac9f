"""Parts for a backend whose worker is at the other end of a link.

Subclass `LinkBackend`, and return a `Link` from its `connect`. The other end runs `serve_link(link, LinkWorker(name))`.

* Between processes of one owner, send frames by `pickle_frame` and `unpickle_frame`. Never unpickle a peer's bytes.
* For untrusted peers, use `encode_frame`, `read_lengths`, `read_header` and `decode_frame`, within `Limits` and a
  `Budget`. `TcpBackend` authenticates both sides, and `PeerLimits` makes a worker that runs allowed names only.
* `start_child` and `reap_child` give a worker its own process.
"""

from byzflow.actors.child_process import ChildProcess, reap_child, start_child
from byzflow.actors.peer_process import PeerLimits
from byzflow.actors.remote import LinkBackend, LinkWorker, serve_link
from byzflow.actors.tcp import UCX_PURPOSE, TcpBackend
from byzflow.common.system import fork_loader_workers
from byzflow.transport.address import is_loopback
from byzflow.transport.handshake import WIRE_VERSION
from byzflow.transport.link import REFUSED, Frame, Link, MemoryLink
from byzflow.transport.objects import pickle_frame, unpickle_frame
from byzflow.transport.quota import Budget
from byzflow.transport.socket_link import MAX_QUEUED_FRAMES, MIN_BYTES_PER_S, SILENCE_TIMEOUT_S, SocketLink
from byzflow.transport.wire import PREFIX_BYTES, Limits, decode_frame, encode_frame, read_header, read_lengths

__all__ = [
    "MAX_QUEUED_FRAMES",
    "MIN_BYTES_PER_S",
    "PREFIX_BYTES",
    "REFUSED",
    "SILENCE_TIMEOUT_S",
    "UCX_PURPOSE",
    "WIRE_VERSION",
    "Budget",
    "ChildProcess",
    "Frame",
    "Limits",
    "Link",
    "LinkBackend",
    "LinkWorker",
    "MemoryLink",
    "PeerLimits",
    "SocketLink",
    "TcpBackend",
    "decode_frame",
    "encode_frame",
    "fork_loader_workers",
    "is_loopback",
    "pickle_frame",
    "read_header",
    "read_lengths",
    "reap_child",
    "serve_link",
    "start_child",
    "unpickle_frame",
]
