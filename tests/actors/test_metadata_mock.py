"""The mock of the metadata addresses refuses and counts. A server on this host stands in for such an address."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.metadata_mock import MetadataMock

pytestmark = pytest.mark.slow
DIRECT_REQUEST_PROGRAM = """
import socket, sys, urllib.request

port = int(sys.argv[1])
for ask in (
    lambda: urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{port}", timeout=5),
    lambda: socket.socket().connect(("127.0.0.1", port)),
):
    try:
        ask()
    except OSError as error:
        print(error)
"""
PROXY_REQUEST_PROGRAM = """
import http.client, socket, sys

connection = http.client.HTTPConnection("proxy")
connection.sock, proxy = socket.socketpair()
try:
    connection.request("GET", "http://127.0.0.1/")
except OSError as error:
    print(error)
connection.close()
assert proxy.recv(1) == b""
"""


@pytest.mark.parametrize(
    ("program", "count"), [(DIRECT_REQUEST_PROGRAM, 2), (PROXY_REQUEST_PROGRAM, 1)], ids=["direct", "proxy"]
)
@pytest.mark.parametrize("is_counting", [True, False])
def test_no_request_reaches_the_stand_in(tmp_path: Path, program: str, count: int, is_counting: bool) -> None:
    """Where no test counts, the environment of the suite protects the scripts in Ray's folder."""
    mock = MetadataMock(tmp_path)
    script = tmp_path / ("mine" if is_counting else "ray") / "ask.py"
    script.parent.mkdir()
    script.write_text(program)
    environment = os.environ | (mock.variables if is_counting else {}) | {"METADATA_MOCK_STAND_IN": "127.0.0.1"}
    with socket.create_server(("127.0.0.1", 0)) as server:
        command = [sys.executable, str(script), str(server.getsockname()[1])]
        process = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=True)
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
    assert process.stdout.count("tests send no request to 127.0.0.1") == count
    assert mock.list_requests() == ["127.0.0.1"] * count * is_counting
    assert mock.has_watched("ask.py") == is_counting
