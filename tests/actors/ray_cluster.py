"""A Ray cluster of two nodes on this machine, in a process of its own, as `ray start` would make it."""

import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.metadata_mock import MetadataMock

CLUSTER_PROGRAM = """
import sys
from contextlib import suppress
from ray.cluster_utils import Cluster
import psutil  # Ray brings it

cluster = Cluster()
cluster.add_node(num_cpus=1, include_dashboard=False)
other = cluster.add_node(num_cpus=1)
print(other.unique_id, flush=True)
for line in sys.stdin:
    running = psutil.Process(other.all_processes["raylet"][0].process.pid).children(recursive=True)
    cluster.remove_node(other, allow_graceful=False)
    for child in running:  # they would live on until they notice, and could end their work
        with suppress(psutil.NoSuchProcess):
            child.kill()
    psutil.wait_procs(running)
    print("killed", flush=True)
cluster.shutdown()
"""


class TwoNodeCluster:
    """The cluster. Programs with this `environment` find it as they find one that `ray start` made."""

    def __init__(self, process: subprocess.Popen[str], environment: dict[str, str]) -> None:
        self.environment, self._process = environment, process

    def kill_worker_node(self) -> None:
        """Kill the node that is not the head, with its processes."""
        print(file=self._process.stdin, flush=True)
        assert self._process.stdout is not None
        assert self._process.stdout.readline() == "killed\n"


@contextmanager
def run_two_node_cluster(folder: Path) -> Iterator[TwoNodeCluster]:
    """Start the cluster, which listens on 127.0.0.1 only and wants a token, and end it after the block.

    The block fails if a process has asked a cloud's metadata address.
    """
    settings = {
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": secrets.token_hex(32),
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
        "RAY_TMPDIR": str(folder),  # short: it holds sockets
        "RAY_worker_niceness": "0",
        "RAY_USAGE_STATS_ENABLED": "0",
        "PYTHONPATH": os.pathsep.join(path for path in sys.path if path),
    }
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")} | settings
    metadata = MetadataMock(folder, environment)
    metadata.name_no_cloud()
    environment |= metadata.variables
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", CLUSTER_PROGRAM], env=environment, text=True, **pipes) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            assert process.stdout.readline().strip(), "the cluster did not start"
            yield TwoNodeCluster(process, environment)
        finally:
            process.stdin.close()
            process.wait(300)
    assert metadata.has_watched("dashboard.py")
    assert not metadata.list_requests(), metadata.list_requests()
