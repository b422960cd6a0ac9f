"""Gossip between sites that have several DDP ranks."""

import subprocess
from types import SimpleNamespace

import pytest
from lightning.pytorch.strategies import FSDPStrategy

from byzflow.errors import SpecError
from byzflow_lightning import RobustGossip
from tests.federation.loop_peers import make_addresses
from tests.lightning.ranks import make_environment
from tests.preloaded import LIGHTNING, preloaded_python
from tests.tiers import weekly_case


def run_ranks(folder, scenario):
    command = [preloaded_python(LIGHTNING), "-m", "tests.lightning.gossip_ranks", folder, scenario, *make_addresses(3)]
    subprocess.run(command, env=make_environment(), cwd=folder, check=True)
    return [file.read_text() for file in sorted(folder.glob("*.txt"))]


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["healthy", weekly_case("compressed")])
def test_six_ranks_end_with_one_model_although_a_site_has_no_limit(scenario, tmp_path):
    results = run_ranks(tmp_path, scenario)
    assert results[0].startswith("[")
    assert results == [results[0]] * 6


@pytest.mark.slow
@pytest.mark.parametrize("rank", [weekly_case(0), 1])
def test_the_other_sites_finish_if_a_rank_raises(rank, tmp_path):
    results = run_ranks(tmp_path, f"rank{rank}")
    assert results[4 + rank].startswith("ZeroDivisionError")
    assert results[5 - rank].startswith("RuntimeError")
    assert [result[0] for result in results[:4]] == ["["] * 4
    assert results[0:4:2] == results[1:4:2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scenario", "error"),
    [("alone", "QuorumLost"), ("sigterm", "SIGTERMException"), weekly_case("robust_ddp", "SpecError")],
)
def test_an_error_of_the_peer_reaches_all_ranks(scenario, error, tmp_path):
    assert [result.partition(":")[0] for result in run_ranks(tmp_path, scenario)] == [error] * 2


@pytest.mark.slow
@pytest.mark.weekly
def test_an_own_loop_is_shown_the_broadcast(tmp_path):
    run_ranks(tmp_path, "own_loop")
    assert "torch.distributed.broadcast" in (tmp_path / "00.log").read_text()


def test_fsdp_is_refused():
    with pytest.raises(SpecError, match="FSDPStrategy on 2"):
        RobustGossip(make_addresses(3), 0).setup(SimpleNamespace(strategy=FSDPStrategy(), world_size=2), None, "fit")
