"""The guide's example under the real torchrun: the lost rank is named, and the restart repeats at most one step."""

import re
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.lightning.conftest import ROOT
from tests.lightning.ranks import make_environment
from tests.lightning.stalls import Outcome, run_job
from tests.namespaces import find_skip_reason, start_hosts
from tests.preloaded import LIGHTNING, preloaded_python

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="it sends signals")]
EXAMPLE = str(ROOT / "examples" / "lightning_stalled_rank.py")
OWN_STORE = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}


def check_restart(outcome, rank, step=25):
    assert outcome.code == 0, outcome.output
    assert re.findall(r"the training (?:starts|ends) at step (\d+)", outcome.output)[-2:] == [str(step), "60"], (
        outcome.output
    )
    assert [file.stem.partition("-")[2] for file in outcome.folder.rglob("*.ckpt")] == ["step=60"], outcome.output
    assert f"because of rank {rank} " in outcome.output
    assert outcome.list_lost_ranks() == [rank]


@pytest.mark.parametrize(("flags", "rank", "step"), [([], 1, 25), (["--kill"], 0, 25), (["--validation"], 1, 59)])
@pytest.mark.weekly
def test_torchrun_resumes_at_the_same_step(flags, rank, step, tmp_path):
    python = preloaded_python(LIGHTNING)
    options = ["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=3", "--max-restarts=1", "--no-python"]
    command = [python, "-m", "torch.distributed.run", *options, python, EXAMPLE, *flags]
    check_restart(run_job(command, tmp_path, **OWN_STORE), rank, step)


@pytest.mark.weekly
@pytest.mark.parametrize(("flags", "rank"), [([], 1), (["--kill"], 0)])
def test_two_hosts_resume_at_the_same_step(flags, rank, tmp_path):
    if reason := find_skip_reason():
        pytest.skip(reason)
    environment = make_environment() | OWN_STORE | {"GLOO_SOCKET_IFNAME": "eth0"}
    with start_hosts(2) as hosts, ExitStack() as stack, (tmp_path / "output.txt").open("a") as output:
        agents = []
        for host in hosts:
            options = ["--nnodes=2", "--nproc-per-node=2", "--max-restarts=3", f"--local-addr={host.address}"]
            options += ["--rdzv-backend=c10d", f"--rdzv-endpoint={hosts[0].address}:29400", "--rdzv-id=job"]
            options += [f"--rdzv-conf=is_host={int(host is hosts[0])}"]
            command = ["env", "-C", str(tmp_path), sys.executable, "-m", "torch.distributed.run", *options]
            popen = host.popen([*command, EXAMPLE, *flags], env=environment, stdout=output, stderr=subprocess.STDOUT)
            agents.append(stack.enter_context(popen))
        code = max(abs(agent.wait(900)) for agent in agents)
    check_restart(Outcome(code, (tmp_path / "output.txt").read_text(), tmp_path), rank)
