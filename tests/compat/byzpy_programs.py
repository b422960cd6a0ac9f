"""Run ByzPy's own example programs with byzflow in ByzPy's place, and tell which end well.

    git clone https://github.com/Byzpy/byzpy
    python -m tests.compat.byzpy_programs byzpy [WORD ...]

A copy of the examples is made in which only the lines that import ByzPy are others, and the numbers of rounds are
small. MNIST is replaced by scikit-learn's digits in files of MNIST's format. With words, only programs whose names
have one of them run. A program ends well if all its processes end with code 0, and the best accuracy that it prints,
if it prints any, is at least twice that of guessing.
"""

import argparse
import contextlib
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from tests.ports import free_port

ROUNDS = 20
PROGRAM_TIMEOUT_S = 600  # of one program
BYZPY_IMPORT = re.compile(r"^(\s*)from byzpy[\w.]* import", re.MULTILINE)
ROUNDS_ASSIGNMENT = re.compile(r"^(    rounds = )\d+", re.MULTILINE)
ACCURACY = re.compile(r"acc=([\d.]+)")
TORCHVISION_STUB = '''
"""What ByzPy's examples need of torchvision, where it is not installed."""
from pathlib import Path
from types import SimpleNamespace
from torch.utils.data import TensorDataset
from byzflow.learning.image_files import read_mnist

def MNIST(root, train=True, download=False, transform=None):
    images = read_mnist(Path(root))
    return TensorDataset(*(images[:2] if train else images[2:]))

datasets = SimpleNamespace(MNIST=MNIST)
transforms = SimpleNamespace(Compose=list, ToTensor=object)
'''
NODE_CLASS_NAMES = (
    ("DistributedPSHonestNode", "DistributedPSByzNode"),
    ("DistributedP2PHonestNode", "DistributedP2PByzNode"),
)
REMOTE_ENTRY_POINTS = "[byzflow.remote]\n" + "".join(
    f"{name} = examples.{folder}.nodes:{name}\n"
    for folder, names in zip(("ps", "p2p"), NODE_CLASS_NAMES, strict=True)
    for name in names
)
"""What programs may run on the actor server, by names: nothing is sent there as code."""


@dataclass(frozen=True)
class ExampleProgram:
    """A program, and how it is started. PORT stands for a free port, SERVER for the address of an actor server."""

    name: str
    runs: tuple[str, ...] = ("",)
    """The arguments of each of its processes."""
    settings: dict[str, str] = field(default_factory=dict)
    """Environment variables that it reads."""
    ready_line: str = ""
    """What its first process prints before the others can start."""
    skip_reason: str = ""
    """Why it is not run."""


def make_example_environment(prefix: str, **more: str) -> dict[str, str]:
    """The environment variables by which examples are made small."""
    return {f"{prefix}_{name}": value for name, value in {"ROUNDS": str(ROUNDS), **more}.items()}


PROGRAMS = [
    ExampleProgram("actor_demo/actor_demo.py"),
    ExampleProgram("distributed/mnist.py", (f"--remote-hosts SERVER --rounds {ROUNDS}",)),
    ExampleProgram("ps/thread/mnist.py"),
    ExampleProgram("ps/process/mnist.py"),
    ExampleProgram("ps/heterogenous/mnist.py", settings=make_example_environment("PS")),
    ExampleProgram("ps/remote/mnist.py", settings=make_example_environment("PS", REMOTES="SERVER")),
    ExampleProgram(
        "ps/remote_tcp/ps_node.py",
        (
            f"--config nodes.json --role server --rounds {ROUNDS}",
            *(f"--config nodes.json --role worker --worker-id {k}" for k in range(4)),
        ),
        ready_line="Server started",
    ),
    ExampleProgram("ps/decentralized_demo.py", skip_reason="`ParameterServerRunner` takes no `transport`"),
    ExampleProgram("p2p/thread/mnist.py"),
    ExampleProgram("p2p/process/mnist.py"),
    ExampleProgram(
        "p2p/heterogeneous/mnist.py", settings=make_example_environment("P2P", BACKENDS="thread,process,gpu")
    ),
    ExampleProgram("p2p/remote/mnist.py", settings=make_example_environment("P2P", REMOTES="SERVER")),
    ExampleProgram("p2p/decentralized_autonomous_mnist.py"),
    ExampleProgram(
        "p2p/remote_tcp/mesh_client.py",
        tuple(
            f"--config nodes.json --rounds 60 --lr 0.3 --node-id {k} --node-type {'byzantine' if k == 3 else 'honest'}"
            for k in range(4)
        ),
    ),
    ExampleProgram("p2p/remote_tcp/client.py", skip_reason="its messages pass a server that could read and forge them"),
    ExampleProgram("p2p/decentralized_process_mnist.py", skip_reason="it reads private registries of ByzPy's"),
    ExampleProgram(
        "p2p/decentralized_demo.py", skip_reason="it does not run with ByzPy either: an argument is unknown there"
    ),
]


def encode_idx(array: object) -> bytes:
    """An array of bytes as MNIST's files have it."""
    import numpy as np

    data = np.asarray(array, np.uint8)
    return bytes([0, 0, 8, data.ndim]) + b"".join(size.to_bytes(4, "big") for size in data.shape) + data.tobytes()


def copy_examples_with_data(checkout: Path, home: Path) -> None:
    """The examples with other imports, data, and what the actor server lets in."""
    import numpy as np
    from sklearn.datasets import load_digits

    for file in (checkout / "examples").rglob("*.py"):
        copy = home / file.relative_to(checkout)
        copy.parent.mkdir(parents=True, exist_ok=True)
        changed = BYZPY_IMPORT.sub(r"\1from byzflow_compat.byzpy import", file.read_text())
        copy.write_text(ROUNDS_ASSIGNMENT.sub(rf"\g<1>{ROUNDS}", changed))
    images, labels = load_digits(return_X_y=True)
    pixels = np.pad(np.kron(images.reshape(-1, 8, 8) * 15.9, np.ones((3, 3))), ((0, 0), (2, 2), (2, 2)))
    raw = home / "data" / "MNIST" / "raw"
    raw.mkdir(parents=True)
    for part, rows in (("train", slice(0, 1500)), ("t10k", slice(1500, None))):
        (raw / f"{part}-images-idx3-ubyte").write_bytes(encode_idx(pixels[rows]))
        (raw / f"{part}-labels-idx1-ubyte").write_bytes(encode_idx(labels[rows]))
    (home / "torchvision.py").write_text(TORCHVISION_STUB)
    info = home / "examples-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: examples\nVersion: 1\n")
    (info / "entry_points.txt").write_text(REMOTE_ENTRY_POINTS)


def format_nodes_file(name: str) -> str:
    """The file that tells nodes of each other."""
    import json

    nodes = [
        {"id": k, "host": "127.0.0.1", "bind_host": "127.0.0.1", "port": free_port()}
        | {"type": "byzantine" if k == 3 else "honest"}
        for k in range(4)
    ]
    server = {"host": "127.0.0.1", "port": free_port(), "bind_host": "127.0.0.1"}
    return json.dumps({"nodes": nodes} if name.startswith("p2p") else {"server": server, "workers": nodes})


def get_log_path(home: Path, command: list[str], k: int) -> Path:
    """What the k-th process prints."""
    return home / f"{Path(command[0]).stem}.{k}.log"


@contextlib.contextmanager
def start_processes(
    commands: list[list[str]], home: Path, settings: dict[str, str], ready_line: str = ""
) -> Iterator[list[subprocess.Popen[str]]]:
    """These processes, which end with the block; the others start when the first one has printed `ready_line`."""
    common_variables = {"PYTHONPATH": str(home), "PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": "1"}
    processes = []
    try:
        for k, command in enumerate(commands):
            log = get_log_path(home, command, k).open("w")
            processes.append(
                subprocess.Popen(
                    [sys.executable, *command],
                    cwd=home,
                    env=os.environ | common_variables | settings,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    text=True,
                )
            )
            while ready_line not in get_log_path(home, commands[0], 0).read_text() and processes[0].poll() is None:
                time.sleep(0.1)
        yield processes
    finally:
        for process in processes:
            process.kill()
            process.wait()


def run_and_describe_failure(program: ExampleProgram, home: Path) -> str:
    """What went wrong; nothing if it ended well."""
    (home / "nodes.json").write_text(format_nodes_file(program.name))
    port = free_port()

    def insert_server_url(text: str) -> str:
        return text.replace("SERVER", f"tcp://127.0.0.1:{port}")

    server_commands = [["examples/distributed/server.py", "--host", "127.0.0.1", "--port", str(port)]]
    needs_server = "SERVER" in " ".join((*program.runs, *program.settings.values()))
    commands = [[f"examples/{program.name}", *insert_server_url(arguments).split()] for arguments in program.runs]
    settings = {name: insert_server_url(value) for name, value in program.settings.items()}
    deadline = time.monotonic() + PROGRAM_TIMEOUT_S
    with (
        start_processes(server_commands if needs_server else [], home, {}, "Server is ready"),
        start_processes(commands, home, settings, program.ready_line) as processes,
    ):
        codes: list[int | None] = [None]
        while None in codes and not any(codes):
            if time.monotonic() > deadline:
                return f"not over within {PROGRAM_TIMEOUT_S} s"
            time.sleep(0.2)
            codes = [process.poll() for process in processes]
    logs = [get_log_path(home, command, k).read_text() for k, command in enumerate(commands)]
    for code, log in zip(codes, logs, strict=True):
        if code:
            return f"code {code}: {log.strip().splitlines()[-1]}"
    accuracies = [float(accuracy) for accuracy in ACCURACY.findall("".join(logs))]
    return f"accuracy {max(accuracies)}" if accuracies and max(accuracies) < 0.2 else ""


def main() -> None:
    """Run them, and print a line for each."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path, help="the folder of a ByzPy checkout")
    parser.add_argument("words", nargs="*", help="run only programs whose names have one of these")
    parser.add_argument("--keep", type=Path, help="work in this new folder, and leave it there with the last logs")
    options = parser.parse_args()
    programs = [
        program for program in PROGRAMS if not options.words or any(word in program.name for word in options.words)
    ]
    passed_count = 0
    with contextlib.ExitStack() as stack:
        home = options.keep or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="byzpy-")))
        copy_examples_with_data(options.checkout, home)
        for program in programs:
            fault = program.skip_reason or run_and_describe_failure(program, home)
            passed_count += not fault
            print(f"{'no ' if fault else 'yes'} {program.name}{fault and ': ' + fault}", flush=True)
    print(f"{passed_count} of {len(programs)} end well")
    sys.exit(
        any(not program.skip_reason for program in programs)
        and passed_count < sum(not program.skip_reason for program in programs)
    )


if __name__ == "__main__":
    main()
