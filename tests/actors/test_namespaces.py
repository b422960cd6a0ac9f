"""Two hosts that share nothing but a network: workers of one serve the other, in both directions."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from byzflow.transport.keys import Keys
from tests.namespaces import Host, find_skip_reason, start_hosts

pytestmark = pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason() or "available")

ROOT = Path(__file__).parents[2]
ENVIRONMENT = os.environ | {"PYTHONPATH": os.pathsep.join([str(ROOT), *filter(None, sys.path)])}
BYZFLOW = [sys.executable, "-c", "from byzflow.cli import main; main()"]


@pytest.fixture(scope="module")
def host_pair() -> Iterator[list[Host]]:
    with start_hosts(2) as machines:
        yield machines


@pytest.fixture(scope="module")
def key_folders(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """A folder for each of the two."""
    root = tmp_path_factory.mktemp("keys")
    first_keys, second_keys = Keys.new("one", root / "one"), Keys.new("other", root / "other")
    first_keys.trust("other", second_keys.certificate)
    second_keys.trust("one", first_keys.certificate)
    return [first_keys.folder, second_keys.folder]


@contextmanager
def run_server_on_host(host: Host, folder: Path) -> Iterator[str]:
    """`byzflow actor-server` on a host."""
    listen = ["actor-server", "--listen", f"tcp://{host.address}:7000", "--keys", str(folder)]
    with host.popen([*BYZFLOW, *listen], env=ENVIRONMENT) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == f"serving at tcp://{host.address}:7000, TLS, trusted peers only\n"
        yield f"tcp://{host.address}:7000"


def make_scenario_command(scenario: str, url: str, folder: Path) -> list[str]:
    return [sys.executable, "-m", "tests.actors.other_host", scenario, url, str(folder)]


def run_scenario_on_host(host: Host, scenario: str, url: str, folder: Path) -> Any:
    """What the program of tests/actors/other_host.py says, run on a host."""
    try:
        process = host.run(make_scenario_command(scenario, url, folder), env=ENVIRONMENT, cwd=ROOT, timeout=900)
    except subprocess.CalledProcessError as error:
        raise AssertionError(error.stderr) from None
    return json.loads(process.stdout)


@pytest.mark.weekly
@pytest.mark.slow
def test_hosts_share_nothing_but_their_network(host_pair: list[Host]) -> None:
    first_host, second_host = host_pair
    first_host.run(["touch", "/dev/shm/mine"])
    assert first_host.run(["ls", "/dev/shm"]).stdout == "mine\n"
    assert second_host.run(["ls", "/dev/shm"]).stdout == ""
    assert not Path("/dev/shm/mine").exists()
    with first_host.popen(["sleep", "1000"]):
        assert "sleep 1000" in first_host.run(["ps", "-eo", "args"]).stdout
        assert "sleep 1000" not in second_host.run(["ps", "-eo", "args"]).stdout
    assert "eth0" in first_host.run(["ip", "-brief", "address"]).stdout
    with pytest.raises(subprocess.CalledProcessError):  # no way to anywhere else
        first_host.run(["ip", "route", "get", "192.0.2.1"])


@pytest.mark.weekly
@pytest.mark.slow
def test_hosts_end_when_their_creator_is_killed() -> None:
    work = "import time\nfrom tests.namespaces import start_hosts\n"
    code = work + "with start_hosts(2) as made: print(made[0].pid, flush=True); time.sleep(99)"
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True, cwd=ROOT) as process:
        assert process.stdout is not None
        pid = int(process.stdout.readline())
        assert Path(f"/proc/{pid}").exists()
        process.kill()
        process.wait()
    for _ in range(100):
        if not Path(f"/proc/{pid}").exists():
            return
        subprocess.run(["sleep", "0.05"], check=True)
    raise AssertionError(f"process {pid} outlived the test that made it")


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize("server_index", [1, 0], ids=["one to other", "other to one"])
def test_tensors_cross_and_come_back(host_pair: list[Host], key_folders: list[Path], server_index: int) -> None:
    with run_server_on_host(host_pair[server_index], key_folders[server_index]) as url:
        assert run_scenario_on_host(
            host_pair[1 - server_index], "back_and_forth", url, key_folders[1 - server_index]
        ) == {"wrong": [], "aggregate": True}


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize("server_index", [1, 0], ids=["one to other", "other to one"])
def test_an_operator_runs_on_tiles_that_the_other_host_holds(
    host_pair: list[Host], key_folders: list[Path], server_index: int
) -> None:
    with run_server_on_host(host_pair[server_index], key_folders[server_index]) as url:
        report = run_scenario_on_host(host_pair[1 - server_index], "tiles", url, key_folders[1 - server_index])
    for spec, gap in report["gaps"].items():
        assert gap <= (0 if spec == "median" else 1e-5), f"{spec} differs by {gap}"
        answers = 2 if spec.startswith("alie") else 1
        assert report["sent"][spec] < 10_000, f"{spec}: {report['sent'][spec]} bytes went there"  # sums of 10 x 10
        assert report["received"][spec] < answers * 4 * 200_000 + 10_000, (
            f"{spec}: {report['received'][spec]} bytes came"
        )


@pytest.mark.weekly
@pytest.mark.slow
def test_an_untrusted_host_is_not_served(host_pair: list[Host], key_folders: list[Path], tmp_path: Path) -> None:
    stranger = Keys.new("stranger", tmp_path / "stranger")
    stranger.trust("other", key_folders[1] / "own.crt")
    with (
        run_server_on_host(host_pair[1], key_folders[1]) as url,
        pytest.raises(AssertionError, match="not trust this side"),
    ):
        run_scenario_on_host(host_pair[0], "back_and_forth", url, stranger.folder)


@pytest.mark.weekly
@pytest.mark.slow
def test_a_host_that_falls_silent_ends_the_call(key_folders: list[Path]) -> None:
    with start_hosts(2) as (first_host, second_host), run_server_on_host(second_host, key_folders[1]) as url:
        pipes = {"stdin": subprocess.PIPE, "env": ENVIRONMENT, "cwd": ROOT}
        with first_host.popen(make_scenario_command("lost", url, key_folders[0]), **pipes) as client:
            assert client.stdout is not None
            assert client.stdin is not None
            assert client.stdout.readline() == "ready\n"
            second_host.run(["ip", "link", "set", "eth0", "down"])
            client.stdin.write("\n")
            client.stdin.flush()
            report = json.loads(client.stdout.readline())
        assert "'there-0' died" in report["error"]


@pytest.mark.weekly
@pytest.mark.slow
def test_frames_after_a_slow_body_arrive(key_folders: list[Path]) -> None:
    with start_hosts(2) as (first_host, second_host), run_server_on_host(second_host, key_folders[1]) as url:
        first_host.slow_down(100)
        report = run_scenario_on_host(first_host, "large_then_small", url, key_folders[0])
    assert report["seconds"] > 5
    assert report["received"] == [True, True, True]
