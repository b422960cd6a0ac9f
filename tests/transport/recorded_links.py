"""Links whose socket is a list, so that a test decides when each byte arrives."""

import asyncio

from byzflow.transport.quota import Budget
from byzflow.transport.socket_link import SocketLink
from byzflow.transport.wire import PREFIX, Limits, encode_frame, pad_arrays


class RecordingTransport(asyncio.Transport):
    def __init__(self, port=1):
        super().__init__({"peername": ("127.0.0.1", port)})
        self.written = []
        self.is_paused = False
        self.is_aborted = False

    def write(self, data):
        self.written.append(bytes(data))

    def pause_reading(self):
        self.is_paused = True

    def resume_reading(self):
        self.is_paused = False

    def abort(self):
        self.is_aborted = True

    def is_closing(self):
        return self.is_aborted

    def set_write_buffer_limits(self, high=None, low=None):
        pass


def make_link(budget=1 << 20, names=None):
    """Return a connected link and its transport."""
    link = SocketLink(Limits(), names, lambda link: Budget(budget), lambda link: None)
    transport = RecordingTransport()
    link.connection_made(transport)
    return link, transport


def encode_bytes(frame, sequence):
    head, bodies, offsets = encode_frame(frame, sequence, Limits())
    return b"".join([head, *pad_arrays(bodies, offsets, PREFIX.unpack_from(head)[2])])


def feed_bytes(link, data):
    while data:
        buffer = link.get_buffer(-1)
        size = min(len(buffer), len(data))
        buffer[:size] = data[:size]
        data = data[size:]
        link.buffer_updated(size)
