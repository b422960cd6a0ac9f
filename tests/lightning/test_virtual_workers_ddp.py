"""Virtual workers on each of two ranks: what they agree on goes into DDP's mean, or RobustDDP's rule."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch

from byzflow.errors import SpecError
from byzflow_lightning import VirtualWorkers
from tests.lightning.conftest import run_ranks
from tests.lightning.small_models import fit_module, make_loader, make_module

ROOT = Path(__file__).parents[2]
RankReports = list[dict[str, Any]]
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def output_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Where two ranks left what they found."""
    home = tmp_path_factory.mktemp("ranks")
    run_ranks(home, 2, "tests.lightning.virtual_ranks", str(home))
    return home


@pytest.fixture(scope="module")
def rank_reports(output_folder: Path) -> RankReports:
    return [json.loads((output_folder / f"rank{rank}.json").read_text()) for rank in range(2)]


@pytest.mark.parametrize("case", ["plain", "accumulation", "clipping", "static graph", "unused"])
def test_without_an_attack_it_equals_ddp(rank_reports: RankReports, case: str) -> None:
    for report in rank_reports:
        assert report[case]["from ddp"] < 1e-6
        assert report[case]["apart"] == 0


def test_a_resumed_run_is_the_same_on_every_rank(rank_reports: RankReports) -> None:
    assert [report["resume"] for report in rank_reports] == [{"off": 0, "momenta off": 0, "apart": 0}] * 2


def test_the_checkpoint_holds_every_ranks_own_state(rank_reports: RankReports, output_folder: Path) -> None:
    checkpoint = torch.load(output_folder / "half.ckpt", weights_only=True)
    first, second = checkpoint["callbacks"]["VirtualWorkers"]["ranks"]
    assert first.keys() == second.keys() == {"momenta", "attack", "aggregator"}
    for name, rows in first["momenta"].items():
        assert not torch.equal(rows, second["momenta"][name])
    assert first["attack"] == second["attack"] == {"round": 10}
    assert len(second["aggregator"]["momentum"]) == 6
    assert not torch.equal(
        first["aggregator"]["momentum"][5]["net.0.weight"], second["aggregator"]["momentum"][5]["net.0.weight"]
    )
    with pytest.raises(SpecError, match=r"2 ranks.*n=6, momentum=0\.9 on 1"):
        fit_module(
            make_module(),
            make_loader(),
            VirtualWorkers(6, 2, "gaussian", "momentum | trimmed_mean"),
            ckpt_path=output_folder / "half.ckpt",
        )


def test_the_aggregate_of_each_rank_goes_into_the_rule_of_robust_ddp(rank_reports: RankReports) -> None:
    for report in rank_reports:
        assert report["RobustDDP"]["from ddp"] < 1e-6
        assert report["RobustDDP"]["apart"] == 0
