"""Aggregator x attack x momentum on digits: momentum saves the trimmed mean, and the default needs it less."""

import importlib.util
from pathlib import Path
from types import ModuleType

import pytest

from tests.lightning.small_models import silence_lightning

EXAMPLE = Path(__file__).parents[2] / "examples" / "lightning_digits.py"


@pytest.fixture(scope="module")
def digits_example() -> ModuleType:
    spec = importlib.util.spec_from_file_location("lightning_digits", EXAMPLE)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    with silence_lightning():
        spec.loader.exec_module(module)
    return module


def measure_accuracy(example: ModuleType, rule: str, attack: str | None, momentum: float) -> float:
    with silence_lightning():
        return float(example.accuracy(rule, attack, momentum))


@pytest.mark.weekly
@pytest.mark.slow
def test_momentum_rescues_the_trimmed_mean_under_foe(digits_example: ModuleType) -> None:
    assert measure_accuracy(digits_example, "trimmed_mean", "foe(tau=3)", 0.0) < 0.2
    assert measure_accuracy(digits_example, "trimmed_mean", "foe(tau=3)", 0.9) > 0.7


@pytest.mark.weekly
@pytest.mark.slow
def test_accuracy_table_of_attacks_and_aggregators(digits_example: ModuleType) -> None:
    """The cells on which the page's sentences rest."""
    assert measure_accuracy(digits_example, "mean", None, 0.9) > 0.85
    assert measure_accuracy(digits_example, "mean", "foe(tau=3)", 0.9) < 0.2  # no momentum helps the mean
    for attack in digits_example.ATTACKS:
        without, rescued = (
            measure_accuracy(digits_example, "trimmed_mean", attack, momentum) for momentum in (0.0, 0.9)
        )
        assert rescued > max(0.6, without + 0.05), attack
        assert measure_accuracy(digits_example, "arc | caf", attack, 0.0) > 0.6, attack
        assert measure_accuracy(digits_example, "arc | caf", attack, 0.9) > 0.85, attack


@pytest.mark.medium
def test_the_example_prints_its_table(
    digits_example: ModuleType, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "sys.argv", ["lightning_digits.py", "--steps", "3", "--aggregators", "median", "--attacks", "nan"]
    )
    with silence_lightning():
        digits_example.main()
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "accuracy with n = 10, f = 3; worker momentum 0.0 -> 0.9"
    assert lines[1].split() == ["none", "nan"]
    assert lines[2].startswith("median")
    assert lines[2].count("->") == 2
