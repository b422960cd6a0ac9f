"""`Robust` with the aggregator "auto": the log names its rule, and a resumed run keeps it."""

from __future__ import annotations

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
    needs_accountant,
    run_round_with_fixed_noise,
)
from tests.flower.unreliable_grids import train_until_interrupted
from tests.released.future_release import patch_auto_rule

SERVER_RULE = ADVISED["server"]
SERVER_RULE_WITH_F = expand_auto("auto(f=1)", SERVER_RULE, None)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("options", [{"f": 2}, {"fraction": 0.2}, {"f": 1, "per_layer": True}])
def test_auto_trains_as_its_rule_and_logs_it(options: dict[str, Any], caplog: pytest.LogCaptureFixture) -> None:
    named = Robust(FedAvg(), SERVER_RULE, **options)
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
def test_a_resumed_run_keeps_its_rule(
    spec: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    whole = run_strategy(Robust(FedAvg(), spec, f=1), make_grid(), rounds=5)
    train_until_interrupted(Robust(FedAvg(), spec, f=1, checkpoint=tmp_path), at=2)
    patch_auto_rule(monkeypatch, "server", "krum")
    train_until_interrupted(Robust(FedAvg(), spec, f=1, checkpoint=tmp_path), at=4)
    with caplog.at_level("INFO", "flwr"):
        resumed = run_strategy(Robust(FedAvg(), spec, f=1, checkpoint=tmp_path), make_grid(), rounds=5)
    for name, values in to_numpy(whole.arrays).items():
        np.testing.assert_allclose(to_numpy(resumed.arrays)[name], values, atol=1e-6)
    assert f"{SERVER_RULE_WITH_F}, as when this run began" in caplog.text
    assert "krum" in str(Robust(FedAvg(), spec, f=1).operator)


def test_a_saved_state_binds_only_auto(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Robust(FedAvg(), "auto", f=1).save_state(tmp_path / "auto")
    Robust(FedAvg(), "median", f=1).save_state(tmp_path / "median")
    patch_auto_rule(monkeypatch, "server", "krum")
    for spec, file, expected in [
        ("auto", "auto", "screened_mean"),
        ("auto", "median", "krum"),
        ("median", "auto", "median"),
    ]:
        strategy = Robust(FedAvg(), spec, f=1)
        strategy.load_state(tmp_path / file)
        assert strategy.operator.name == expected


@needs_accountant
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
