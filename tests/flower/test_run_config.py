"""The rule of a run from its run-config, f from a fraction, and mistakes that show before the first round."""

import re

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.errors import ByzflowError, FederationError, SpecError
from byzflow_flower import AttackedGrid, Robust
from byzflow_flower.robust.nodes.round_settings import RoundSettings
from byzflow_flower.robust.strategy import get_run
from tests.flower.federation import make_client, make_grid, make_reply, make_target_model, run_strategy


def test_a_run_config_sets_all_options(tmp_path) -> None:
    config = {
        "aggregator": "arc | nnm | trimmed_mean",
        "f": 2,
        "exclude-after": 3,
        "audit-file": str(tmp_path / "a.jsonl"),
        "buffers": "server",
        "examples-cap": 0,
        "tensorboard-dir": "",
        "learning-rate": 0.1,
    }
    robust = Robust.from_run_config(FedAvg(), config)
    assert str(robust.operator) == "arc(f=2) | nnm(f=2) | trimmed_mean(f=2)"
    assert (robust.f, robust.buffers, robust.examples_cap) == (2, "server", None)
    run_strategy(robust, make_grid(), 1)
    assert len((tmp_path / "a.jsonl").read_text().splitlines()) == 2


def test_the_run_config_goes_before_the_programs_own_options() -> None:
    assert Robust.from_run_config(FedAvg(), {"aggregator": "krum", "f": 2}, f=1, buffers="server").f == 2
    assert Robust.from_run_config(FedAvg(), {"aggregator": "krum"}, f=1).f == 1


def test_without_an_aggregator_it_is_the_default() -> None:
    assert (
        str(Robust.from_run_config(FedAvg(), {"f": 2}).operator) == "adaptive_mean(f=2, own_arrays=true, stretch=false)"
    )
    assert (
        str(Robust.from_run_config(FedAvg(), {"f": 2, "aggregator": ""}).operator)
        == "adaptive_mean(f=2, own_arrays=true, stretch=false)"
    )
    assert str(Robust.from_run_config(FedAvg(), {"f": 0}).operator) == "mean"


def test_a_fraction_means_auto_unless_f_is_a_number() -> None:
    config = {"aggregator": "krum", "fraction": 0.3}
    for run_config in (config, config | {"f": "auto"}):
        assert get_run(Robust.from_run_config(FedAvg(), run_config)).rule == RoundSettings("krum", "auto", 0.3)
    assert Robust.from_run_config(FedAvg(), config | {"f": 1}).f == 1
    assert get_run(Robust(FedAvg(), f="auto")).rule.fraction == 0.2


@pytest.mark.sweep(quick=13)
@pytest.mark.parametrize(
    ("config", "expected_text"),
    [
        ({"agregator": "krum"}, r"'agregator'.*mean 'aggregator'"),
        ({"aggregator": "nnm(f=2) | krum"}, "krum needs f"),
        ({"aggregator": "mean", "f": 3}, r"mean withstands no.*f=3"),
        ({"aggregator": "mean", "f": "auto"}, "withstands no Byzantine participant"),
        ({"aggregator": "monna", "f": 1}, r"own vector.*server"),
        ({"aggregator": "cs_plus", "f": 1}, r"own vector.*server"),
        ({"aggregator": 3}, r"aggregator.*string, got 3"),
        ({"aggregator": "krumm", "f": 1}, r"'krumm'.*mean .*krum"),
        ({"aggregator": "nnm | trimed_mean", "f": 1}, "did you mean trimmed_mean"),
        ({"aggregator": "nnm", "f": 1}, "is (an attack|not an aggregator)"),
        ({"aggregator": "krum", "f": "3"}, r"f must.*'auto', got '3'"),
        ({"aggregator": "krum", "f": 1.5}, r"f must.*got 1.5"),
        ({"aggregator": "krum", "f": True}, r"f must.*got True"),
        ({"aggregator": "krum", "f": -1}, r"f must.*>= 0"),
        ({"aggregator": "krum", "fraction": 0.5}, r"< 0.5, got 0.5"),
        ({"aggregator": "krum", "fraction": float("nan")}, "must be a number >= 0"),
        ({"aggregator": "momentum | krum", "f": 1, "per-layer": True}, "layerwise cannot keep the state"),
        ({"aggregator": "monitored_mean", "f": 1, "per-layer": True}, "layerwise cannot keep the state"),
        ({"aggregator": "krum", "f": 1, "per-layer": 1}, r"per-layer.*got 1"),
        ({"aggregator": "mean", "exclude-after": 2}, "exclude_after needs f"),
    ],
)
def test_an_invalid_run_config_is_refused_at_construction(config, expected_text) -> None:
    with pytest.raises((SpecError, ValueError), match=expected_text):
        Robust.from_run_config(FedAvg(), config)


def test_options_that_do_not_fit_together() -> None:
    with pytest.raises(SpecError, match="not both"):
        Robust(FedAvg(), "krum", f=2, fraction=0.1)
    with pytest.raises(SpecError, match=r"has f=1.*f=2"):
        Robust(FedAvg(), byzflow.parse("krum(f=1)"), f="auto", fraction=0.1)


def test_auto_follows_from_all_nodes_and_the_size_of_the_sample() -> None:
    class GrowingSampleFedAvg(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            self.fraction_train = {1: 0.5, 2: 0.65, 3: 1.0}[server_round]
            return super().configure_train(server_round, arrays, config, grid)

    robust = Robust(GrowingSampleFedAvg(fraction_evaluate=0.0), "trimmed_mean", f="auto", fraction=0.2)
    run_strategy(robust, make_grid(20), 3)
    assert [audit.operator for audit in robust.audit] == [
        "trimmed_mean(f=4)"
    ] * 3  # of 20, and any 10 may hold them all
    assert [len(audit.weights) for audit in robust.audit] == [10, 13, 20]


def test_a_sample_too_small_for_auto_is_an_error_that_names_one_that_is_not() -> None:
    with pytest.raises(FederationError, match="sample at least") as error:
        run_strategy(Robust(FedAvg(fraction_train=0.2), f="auto"), make_grid(50))
    assert re.search(r"10 of 50 .*up to 5 .*of 10", str(error.value))
    needed = int(re.search(r"sample at least (\d+)", str(error.value))[1])
    run_strategy(Robust(FedAvg(fraction_train=needed / 50, fraction_evaluate=0.0), f="auto"), make_grid(50), 1)


@pytest.mark.parametrize(("fraction", "n", "f"), [(0.1, 30, 3), (0.2, 10, 2), (0.25, 10, 3), (0, 10, 0), (0.3, 10, 3)])
def test_a_fraction_is_rounded_up_and_not_by_rounding_errors(fraction, n, f) -> None:
    assert RoundSettings("krum", "auto", fraction).choose_f(n, n, rounds=10) == f


def test_f_out_of_range_is_an_error_before_anything_is_sent() -> None:
    with pytest.raises(FederationError, match=r"7 nodes.*krum\(f=3\) needs 9"):
        run_strategy(Robust(FedAvg(), "krum", f="auto", fraction=0.4), make_grid())


def test_per_layer_aggregates_each_array_separately() -> None:
    """A lie in the small layer hides behind the large one in distances of the whole model."""

    def reply_with_shifted_bias(message, arrays, metrics):
        arrays["layer.weight"] = (
            make_target_model()["layer.weight"] / 2
        )  # nearer to all others than they are to each other
        arrays["layer.bias"] = (make_target_model()["layer.bias"] / 2 + 0.02).astype(np.float32)
        return make_reply(message, arrays, metrics)

    whole, layers = Robust(FedAvg(), "krum", f=1), Robust(FedAvg(), "krum", f=1, per_layer=True)
    for robust in (whole, layers):
        run_strategy(robust, make_grid(hostile={3: make_client(reply_with_shifted_bias)}), 1)
    assert whole.audit[0].weights[103] == 1
    assert layers.audit[0].weights[103] == pytest.approx(12 / 16)  # of the coordinates: the large layer alone
    assert sum(layers.audit[0].weights.values()) == pytest.approx(1)
    assert str(layers.operator) == "layerwise(rule=krum(f=1))"
    assert layers.f == 1
    assert Robust(FedAvg(), "layerwise(rule=krum)", f=1, per_layer=True).operator == layers.operator


def test_errors_are_of_one_line() -> None:
    with pytest.raises(ByzflowError) as error:
        Robust.from_run_config(FedAvg(), {"aggregator": "krumm", "f": 1})
    assert "\n" not in str(error.value)


@pytest.mark.medium
def test_an_attack_on_a_run_with_auto() -> None:
    robust = Robust(FedAvg(), "nnm | trimmed_mean", f="auto", fraction=0.25)
    run_strategy(robust, AttackedGrid(make_grid(8), "sign_flip(scale=8)", f=2), 3)
    assert max(robust.audit[-1].suspicion, key=robust.audit[-1].suspicion.__getitem__) in (100, 101)


def test_an_empty_key_does_not_override_the_one_with_the_prefix(caplog):
    config = {"f": "", "robust-f": 2, "aggregator": "", "robust-aggregator": "trimmed_mean"}
    assert str(Robust.from_run_config(FedAvg(), config).operator) == "trimmed_mean(f=2)"
    assert "ignores" not in caplog.text
