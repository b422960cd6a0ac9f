"""In data-parallel training, "auto" has a rule of its own, which a checkpoint keeps."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from torch.nn.parallel import DistributedDataParallel

from byzflow.errors import SpecError
from byzflow.registry.auto import ADVISED
from byzflow_lightning import RobustDDP, RobustReducer, VirtualWorkers
from tests.lightning.small import distance, fit, loader, make_module, network

DDP = "arc(f=1) | caf(f=1)"


def test_the_rule_is_that_for_ranks() -> None:
    assert str(RobustDDP("auto", f=1).reducer.aggregator) == str(VirtualWorkers(4, 1, None, "auto").aggregator) == DDP
    assert (
        str(RobustDDP("auto", f=0).reducer.aggregator) == str(VirtualWorkers(4, aggregator="auto").aggregator) == "mean"
    )
    with pytest.raises(SpecError, match="auto needs f"):
        RobustDDP("auto")


def test_virtual_workers_resume_with_their_rule(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def train(epochs: int, **options: Any) -> tuple[Any, Any]:
        module = make_module()
        return module, fit(module, loader(30), VirtualWorkers(5, 1, "alie", "auto"), max_epochs=epochs, **options)

    whole, _ = train(2)
    train(1)[1].save_checkpoint(tmp_path / "first.ckpt")
    monkeypatch.setitem(ADVISED, "ddp", "median")
    resumed, _ = train(2, ckpt_path=tmp_path / "first.ckpt")
    assert distance(whole, resumed) == 0
    assert f'"auto" takes {DDP}, as when this run began' in caplog.text
    assert distance(whole, train(2)[0]) > 0


def test_a_reducer_takes_the_rule_of_its_state(monkeypatch: pytest.MonkeyPatch) -> None:
    state, named_state = (RobustReducer(name, f=1).state_dict() for name in ("auto", "krum"))
    monkeypatch.setitem(ADVISED, "ddp", "median")
    reducer = RobustReducer("auto", f=1)
    reducer.load_state_dict(named_state)
    assert reducer.aggregator.name == "median"
    reducer.load_state_dict(state)
    assert str(reducer.aggregator) == DDP
    assert reducer.state_dict() == state


@pytest.mark.usefixtures("one_rank")
def test_an_attached_reducer_never_changes_the_rule_in_silence(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setitem(ADVISED, "ddp", "mean")  # one rank is too few for a rule with f
    state = RobustReducer("auto(f=1)").state_dict()
    reducer = RobustReducer("auto(f=1)")
    reducer.attach(DistributedDataParallel(network()))
    assert '"auto" takes mean' in caplog.text
    reducer.load_state_dict(state)
    with pytest.raises(SpecError, match="name the aggregator 'median"):
        reducer.load_state_dict(state | {"auto_rule": "median"})
