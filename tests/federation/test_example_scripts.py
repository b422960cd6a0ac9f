"""The examples of the parameter server and of gossip, where the defence learns and the mean does not; and of actors."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.preloaded import preloaded_python
from tests.tiers import weekly_case

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("example", "options"),
    [
        ("parameter_server.py", ["--rounds", "30", "--honest", "6"]),
        weekly_case("peer_to_peer.py", ["--rounds", "20", "--honest", "6", "--topology", "full"]),
    ],
)
def test_the_defence_learns_where_the_mean_does_not(example: str, options: list[str]) -> None:
    run = subprocess.run(
        [preloaded_python(), str(ROOT / "examples" / example), *options],
        capture_output=True,
        text=True,
        timeout=900,
        check=False,
    )
    assert run.returncode == 0, run.stderr
    mean, defended = (float(accuracy) for accuracy in re.findall(r": accuracy (\d\.\d+)", run.stdout))
    assert mean < 0.4
    assert defended > 0.6


@pytest.mark.slow
@pytest.mark.weekly
def test_the_actor_demo() -> None:
    example = [preloaded_python(), str(ROOT / "examples" / "actor_demo.py")]
    run = subprocess.run([*example, "--demo", "all"], capture_output=True, text=True, timeout=900, check=False)
    assert run.returncode == 0, run.stderr
    for line in (
        "the thread computed 1 + 2, 3 + 4",
        "the process computed 1 + 2, 3 + 4",
        "process-0 got [0, 1, 2] from thread-0",
        "the sums [0, 11, 22] add up to 33",
        "broadcast: 0 not reached, the payload is None",
        "no message 'news' came within 0.05 s",
    ):
        assert line in run.stdout
    refused = [*example, "--demo", "remote", "--connect", "tcp://127.0.0.1:1"]
    run = subprocess.run(refused, capture_output=True, text=True, timeout=900, check=False)
    assert run.returncode == 2
    assert run.stderr.count("\n") == 1
    assert "cannot be reached" in run.stderr
