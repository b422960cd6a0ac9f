"""A grid whose clients count their calls, and crash, hang or interrupt on request."""

import os
import signal
import sys
import threading

from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from byzflow_flower import LocalGrid


def make_call_counting_grid(**workers):
    app = ClientApp()
    owner = os.getpid()

    @app.train()
    def count_call_and_inject_faults(message, context):
        calls = context.state.setdefault("calls", MetricRecord({"count": 0}))
        calls["count"] += 1
        faults = [name for name, node in message.content["config"].items() if node == context.node_id]
        if "kill" in faults:
            os.kill(os.getpid(), signal.SIGKILL)
        if "exit" in faults:
            sys.exit(1)
        if "fail" in faults:
            raise ValueError("asked to fail")
        if "interrupt" in faults:
            os.kill(owner, signal.SIGINT)
        if "hang" in faults:
            threading.Event().wait()
        return Message(RecordDict({"calls": calls}), reply_to=message)

    return LocalGrid(dict.fromkeys([1, 2, 3], app), **workers)


def request_call_counts(grid, nodes, timeout=None, **faults):
    """Return the node of each reply, with its count of calls or its error."""
    messages = [Message(RecordDict({"config": ConfigRecord(faults)}), node, "train") for node in nodes]
    return [
        (reply.metadata.src_node_id, reply.error.reason if reply.has_error() else reply.content["calls"]["count"])
        for reply in grid.send_and_receive(messages, timeout=timeout)
    ]
