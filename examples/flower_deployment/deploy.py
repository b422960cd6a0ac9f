"""Flower's deployment on one machine: a SuperLink and three SuperNodes, with TLS and SuperNode authentication.

    python deploy.py                    # two rounds; the SuperNode "mallory" sends arrays under wrong names
    python deploy.py --kill             # three rounds; a SuperNode is killed in the first and started again

Each step is one command of README.md, printed before it runs. All files are in one temporary folder, the ports are free
ones, and all processes are ended.

The exit code is 0 if the run completed, the audit named the malicious client, and a site without a registered key could
neither connect, nor register it, nor submit an app. Otherwise it is 1, and one line gives the reason.

Needs flwr 1.47 or newer, `nginx`, `openssl` 3.0 or newer, and `ssh-keygen`.
"""

import argparse
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

EXAMPLES = Path(__file__).resolve().parents[1]
NODES = ("mallory", "ann", "bob")  # partition 0 belongs to the malicious client: f = 1
LONGEST_RUN = 900  # seconds
COLOUR = re.compile(r"\x1b\[[\d;]*m")


class Failed(Exception):
    """Raised when the deployment fails. The message is one line."""


class Deployment:
    """The processes and files of one deployment below `folder`. Always call `end()`, even after errors."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.port, self.public_port, *self.node_ports = free_ports(3 + len(NODES))
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.environment = os.environ | {
            "FLWR_HOME": str(folder / "flwr"),
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
            "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",  # the apps' dependencies are installed already
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], "/usr/sbin"]),
        }

    def certificates(self) -> None:
        """Create a certificate authority, and the SuperLink's certificate for its host names."""
        curve = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 7"
        self.call(f"openssl req -x509 {curve} -subj /CN=authority -keyout ca.key -out ca.crt")
        names = "subjectAltName=DNS:localhost,IP:127.0.0.1"
        self.call(
            f"openssl req -x509 {curve} -subj /CN=superlink -CA ca.crt -CAkey ca.key -addext {names} "
            "-addext basicConstraints=critical,CA:FALSE -keyout server.key -out server.pem"
        )
        home = self.folder / "flwr"
        home.mkdir()
        connections = [
            f'[superlink.{name}]\naddress = "127.0.0.1:{port}"\nroot-certificates = "{self.folder / "ca.crt"}"\n'
            for name, port in (("tls", self.port), ("public", self.public_port))
        ]
        (home / "config.toml").write_text("".join(connections))

    def superlink(self) -> None:
        """Start the SuperLink on loopback. It accepts only SuperNodes with registered keys."""
        self.start(
            "superlink",
            "flower-superlink --ssl-ca-certfile ca.crt --ssl-certfile server.pem --ssl-keyfile server.key "
            f"--enable-supernode-auth --host 127.0.0.1 --port {self.port} --database state.db",
        )
        self.wait(lambda: answers(self.port), "the SuperLink listens", "superlink")

    def proxy(self) -> None:
        """Start the reverse proxy, through which the sites reach the Fleet API and nothing else."""
        config = Path(__file__).with_name("nginx.conf").read_text()
        ports = {"44000": self.port, "44443": self.public_port}
        (self.folder / "nginx.conf").write_text(re.sub("|".join(ports), lambda port: str(ports[port[0]]), config))
        self.start("nginx", f"nginx -e stderr -p {shlex.quote(str(self.folder))} -c nginx.conf")
        self.wait(lambda: answers(self.public_port), "the proxy listens", "nginx")

    def check_control_is_closed(self) -> None:
        """Raise Failed unless the proxy refuses a site that registers its own key, or submits an app."""
        for command in ("flwr supernode register stranger.pub public", "flwr run app public"):
            try:
                output = self.call(command)
            except Failed as refusal:
                output = str(refusal)
            if "403" not in output:
                raise Failed(f"the proxy did not refuse {command!r}: {' '.join(output.split())}")

    def key(self, name: str) -> None:
        """Create a SuperNode's key pair."""
        self.call(f"ssh-keygen -q -t ecdsa -b 384 -N '' -C {name} -f {name}")

    def register(self, name: str) -> int:
        """Register a SuperNode's public key under its name, and return its node id."""
        command = f"flwr supernode register {name}.pub tls --name {name} --format json"
        return int(json.loads(self.call(command))["node-id"])

    def supernode(self, name: str) -> None:
        """Start a SuperNode with its key. Its partition is its place in NODES."""
        place = NODES.index(name) if name in NODES else len(NODES)
        self.start(
            name,
            f"flower-supernode --superlink 127.0.0.1:{self.public_port} --root-certificates ca.crt "
            f"--auth-supernode-private-key {name} --port {self.node_ports[place]} "
            f"--node-config 'partition-id={place} num-partitions={len(NODES)}'",
        )

    def online(self) -> int:
        """Return how many SuperNodes are online."""
        listed = json.loads(self.call("flwr supernode list tls --format json", quiet=True))
        return sum(node["status"] == "online" for node in listed["nodes"])

    def run(self, config: str) -> Iterator[str]:
        """Run the app and yield the lines of its log as they appear."""
        process = self.start("run", f'flwr run app tls --stream --run-config "{config}"')
        log, rest, deadline = self.folder / "run.log", "", time.monotonic() + LONGEST_RUN
        with log.open(errors="replace") as file:
            while True:
                ended = process.poll() is not None
                *lines, rest = (rest + file.read()).split("\n")
                yield from (COLOUR.sub("", line) for line in lines)
                if ended:
                    return
                if time.monotonic() > deadline:
                    raise Failed(f"the run takes longer than {LONGEST_RUN} s")
                time.sleep(0.2)

    def status(self) -> str:
        """Return the run's status from Flower, because `flwr run --stream` exits with 0 even if the run fails."""
        return str(json.loads(self.call("flwr ls tls --format json"))["runs"][0]["status"])

    def kill(self, name: str) -> None:
        """Kill a SuperNode and its ClientApps at once, like a power failure."""
        print(f"$ kill -9 {name}", flush=True)
        process = self.processes.pop(name)
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def call(self, command: str, *, quiet: bool = False) -> str:
        """Run a command in the folder, and return its output."""
        if not quiet:
            print(f"$ {command}", flush=True)
        try:
            done = subprocess.run(
                shlex.split(command), cwd=self.folder, env=self.environment, capture_output=True, text=True, timeout=120
            )
        except (OSError, subprocess.TimeoutExpired) as problem:
            raise Failed(f"{command!r} does not run: {problem}") from None
        if done.returncode:
            raise Failed(f"{command!r} exits with {done.returncode}: {' '.join((done.stdout + done.stderr).split())}")
        return done.stdout

    def start(self, name: str, command: str) -> subprocess.Popen[bytes]:
        """Start a process in its own process group, with its output in NAME.log."""
        print(f"$ {command} &", flush=True)
        with (self.folder / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(
                shlex.split(command),
                cwd=self.folder,
                env=self.environment,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        return self.processes[name]

    def wait(self, until: Callable[[], bool], what: str, name: str, seconds: float = 120) -> None:
        """Wait until a condition is true. Raises Failed if the process ends or the time is over."""
        deadline = time.monotonic() + seconds
        while not until():
            if self.processes[name].poll() is not None or time.monotonic() > deadline:
                said = COLOUR.sub("", (self.folder / f"{name}.log").read_text(errors="replace"))
                raise Failed(f"waited in vain until {what}; {name} said: {' '.join(said.split())[-300:]}")
            time.sleep(0.3)

    def end(self) -> None:
        """End all processes, first with SIGTERM, then with SIGKILL."""
        for signal_, patience in ((signal.SIGTERM, 20.0), (signal.SIGKILL, 5.0)):
            for process in reversed(self.processes.values()):
                with suppress(ProcessLookupError):  # the group may outlive its first process
                    os.killpg(process.pid, signal_)
            deadline = time.monotonic() + patience
            while any(map(group_lives, self.processes.values())) and time.monotonic() < deadline:
                time.sleep(0.1)


def group_lives(process: subprocess.Popen[bytes]) -> bool:
    """Return whether any process of this process's group still runs."""
    process.poll()
    try:
        os.killpg(process.pid, 0)
    except ProcessLookupError:
        return False
    return True


def free_ports(count: int) -> list[int]:
    """Return ports of 127.0.0.1 that are free."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [int(each.getsockname()[1]) for each in sockets]
    for each in sockets:
        each.close()
    return ports


def answers(port: int) -> bool:
    """Return whether a process listens on a port of 127.0.0.1."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def deploy(folder: Path, *, rounds: int, kill: bool) -> None:
    """Run all steps in order. Raises Failed."""
    deployment = Deployment(folder)
    try:
        shutil.copytree(EXAMPLES / "flower_digits", folder / "app", ignore=shutil.ignore_patterns(".*", "__*"))
        deployment.certificates()
        deployment.superlink()
        deployment.proxy()
        for name in (*NODES, "stranger"):
            deployment.key(name)
        ids = {name: deployment.register(name) for name in NODES}
        deployment.check_control_is_closed()
        for name in (*NODES, "stranger"):
            deployment.supernode(name)
        # In this order, because each look at the list of SuperNodes starts `flwr`, and slows their start.
        deployment.wait(lambda: refused(deployment), "the SuperNode with an unregistered key is refused", "superlink")
        deployment.wait(lambda: deployment.online() == len(NODES), f"{len(NODES)} SuperNodes are online", "superlink")

        log = []
        config = f"aggregator='auto' f=1 attack='wrong_keys' malicious=1 num-server-rounds={rounds}"
        for line in deployment.run(config):
            print(line, flush=True)
            log.append(line)
            if kill and "[ROUND 1/" in line:
                time.sleep(3)  # by now it has its message and trains
                deployment.kill("bob")
            if "bob" not in deployment.processes and "aggregate_train: round 1:" in line:
                deployment.supernode("bob")  # the SuperLink has noticed that it is gone
        check(log, deployment.status(), ids, came_back=kill)
    finally:
        deployment.end()


def refused(deployment: Deployment) -> bool:
    """Return whether the SuperNode "stranger" was refused. It exits with 1, but its child processes continue."""
    log = (deployment.folder / "stranger.log").read_text(errors="replace")
    return deployment.processes["stranger"].poll() == 1 and "Failed to activate SuperNode" in log


def check(log: Sequence[str], status: str, ids: Mapping[str, int], *, came_back: bool) -> None:
    """Check the status and the log of the run. Raises Failed."""
    if status != "finished:completed":
        raise Failed(f"the run is {status}, not finished:completed")
    if not any("mallory rejected:" in line for line in log):
        raise Failed(f"the audit does not name the SuperNode 'mallory', node {ids['mallory']}")
    if came_back and not any("bob is accepted again" in line for line in log):
        raise Failed(f"the SuperNode 'bob', node {ids['bob']}, was killed and did not take part again")
    print(
        f"The run is {status}; the audit names the malicious client, node {ids['mallory']}; the stranger was refused."
    )


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the deployment, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, help="rounds of training (default: 2, with --kill 3)")
    parser.add_argument("--kill", action="store_true", help="kill a SuperNode in round 1 and start it again")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="use this new folder and leave keys and logs in it")
    options = parser.parse_args(arguments)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that all processes are ended then, too
    folder = options.keep or Path(tempfile.mkdtemp(prefix="byzflow-"))
    try:
        if options.keep:
            folder.mkdir()
        deploy(folder.resolve(), rounds=options.rounds or 2 + options.kill, kill=options.kill)
    except (Failed, FileExistsError) as problem:
        print(f"deploy: {problem}", file=sys.stderr)
        return 1
    finally:
        if not options.keep:
            shutil.rmtree(folder, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
