"""Refuses each request of this process to a cloud's metadata address, before a name is looked up or a byte is sent.

Python imports this file at its start, from PYTHONPATH. The hook costs time, so only Ray's own processes get it, unless
a test counts the requests. Then each process gets it, and writes to the test's log.
"""

import gc
import os
import sys

gc.set_threshold(20_000)  # as in tests/overheads.py: a child would collect thousands of times during its imports

LOG = os.environ.get("METADATA_MOCK_LOG")
STAND_IN = os.environ.get("METADATA_MOCK_STAND_IN")  # one more host, for the test of this file
HOSTS = ("169.254.", "metadata.", "fd00:ec2:", "100.100.100.200", *([STAND_IN] if STAND_IN else []))


def append_to_log(kind: str, text: str) -> None:
    if LOG and os.path.exists(LOG):
        with open(LOG, "a") as log:
            log.write(f"{kind} {text!r}\n")


def refuse_metadata(event: str, arguments: tuple) -> None:
    if event in ("socket.getaddrinfo", "socket.gethostbyname"):
        host = arguments[0]
    elif event in ("socket.connect", "socket.sendto") and isinstance(arguments[1], tuple):
        host = arguments[1][0]
    elif event == "http.client.send" and isinstance(
        arguments[1], bytes
    ):  # with a proxy, only the header names the host
        host = arguments[1].partition(b"\r\nHost: ")[2].partition(b"\r\n")[0]
    else:
        return
    name = host.decode("latin-1") if isinstance(host, bytes) else str(host)
    if name.startswith(HOSTS):
        append_to_log("request", name)
        raise ConnectionRefusedError(f"tests send no request to {name}")


if LOG or any(f"{os.sep}ray{os.sep}" in argument for argument in sys.orig_argv):
    sys.addaudithook(refuse_metadata)
    append_to_log("process", " ".join(sys.orig_argv)[:300])
