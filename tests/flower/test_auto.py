"""`Robust` with the aggregator "auto": the log names its rule, and a resumed run keeps it."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.server.strategy import FedAvg as OlderFedAvg
from flwr.serverapp.strategy import FedAvg

from byzflow.errors import SpecError
from byzflow.registry.auto import ADVISED, expand_auto
from byzflow_flower import Robust, legacy
from tests.flower.federation import make_grid, run_strategy, to_numpy
from tests.flower.private_strategies import (
    PRIVATE_AGGREGATOR,
    WORST_CASE_REPLIES,
    ZERO_MODEL,
    make_dp_strategy_with_accountant,
    run_round_with_fixed_noise,
)
from tests.flower.unreliable_grids import train_until_interrupted
from tests.released.future_release import patch_auto_rule

SERVER_RULE = ADVISED["server"]
SERVER_RULE_WITH_F = expand_auto("auto(f=1)", SERVER_RULE, None)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("options", [{"f": 2}, {"fraction": 0.2}, {"f": 1, "per_layer": True}])
def test_auto_trains_as_its_rule_and_logs_it(options: dict[str, Any], caplog: pytest.LogCaptureFixture) -> None:
    named = Robust(FedAvg(), ADVISED["fixed f"] if "per_layer" in options else SERVER_RULE, **options)
    expected = to_numpy(run_strategy(named, make_grid()).arrays)
    with caplog.at_level("INFO", "flwr"):
        strategy = Robust.from_run_config(FedAvg(), {"aggregator": "auto"}, **options)
        np.testing.assert_equal(to_numpy(run_strategy(strategy, make_grid()).arrays), expected)
    assert caplog.text.count(f'"auto" selects {named.operator}\n') == 1
    assert strategy.audit[0].operator == named.audit[0].operator


def test_without_attackers_it_is_the_mean() -> None:
    assert str(Robust(FedAvg(), "auto", f=0).operator) == "mean"
    assert str(Robust(FedAvg(), "auto", fraction=0).operator) == "mean"
    assert str(legacy.Robust(OlderFedAvg(), "auto", f=1).robust.operator) == SERVER_RULE_WITH_F


@pytest.mark.medium
@pytest.mark.parametrize("spec", ["auto", "momentum | auto"])
def test_a_resumed_run_takes_todays_rule_and_logs_that_once(
    spec: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    train_until_interrupted(Robust(FedAvg(), spec, f=1, checkpoint=tmp_path), at=2)
    patch_auto_rule(monkeypatch, "server" if spec == "auto" else "fixed f", "krum")
    strategy = Robust(FedAvg(), spec, f=1, checkpoint=tmp_path)
    with caplog.at_level("INFO", "flwr"):
        train_until_interrupted(Robust(FedAvg(), spec, f=1, checkpoint=tmp_path), at=4)
        run_strategy(strategy, make_grid(), rounds=5)
    assert caplog.text.count("and continues with krum") == 1
    assert "krum" in strategy.audit[-1].operator


def test_a_saved_state_binds_no_rule(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Robust(FedAvg(), "auto", f=1).save_state(tmp_path / "auto")
    Robust(FedAvg(), "median", f=1).save_state(tmp_path / "median")
    patch_auto_rule(monkeypatch, "server", "krum")
    for spec, file, expected in [
        ("auto", "auto", "krum"),
        ("auto", "median", "krum"),
        ("median", "auto", "median"),
    ]:
        strategy = Robust(FedAvg(), spec, f=1)
        strategy.load_state(tmp_path / file)
        assert strategy.operator.name == expected


def test_with_noise_at_the_server_it_is_the_chain_that_keeps_epsilon() -> None:
    np.testing.assert_equal(
        run_round_with_fixed_noise(Robust(make_dp_strategy_with_accountant(), "auto"), WORST_CASE_REPLIES, ZERO_MODEL),
        run_round_with_fixed_noise(
            Robust(make_dp_strategy_with_accountant(), PRIVATE_AGGREGATOR), WORST_CASE_REPLIES, ZERO_MODEL
        ),
    )
    wrapper = make_dp_strategy_with_accountant()
    wrapper.clipping_norm = 0.25
    assert str(Robust(wrapper, "auto", f=0).operator) == "clipping(c=0.25) | mean"
    with pytest.raises(SpecError, match="remove f"):
        Robust(make_dp_strategy_with_accountant(), "auto", f=1)
    with pytest.raises(SpecError, match="guarantee does not hold"):
        Robust(make_dp_strategy_with_accountant(), "clipping(c=3.0) | auto")
