"""The stronger backdoors as operators: their lengths, masks, pieces and searches."""

from dataclasses import dataclass, field

import pytest
import torch

import byzflow
from byzflow.errors import DataError, NonFiniteRows, SpecError
from byzflow.testing import check_operator
from byzflow_attacks import adaptive_backdoor


@pytest.mark.medium
@pytest.mark.parametrize(
    "spec", ["backdoor(length=median, pieces=2, until=3)", "neurotoxin(masked=0.5, length=median)"]
)
def test_the_options_keep_the_contract(spec):
    check_operator(spec, f=2)


def test_updates_get_the_median_of_the_finite_lengths():
    honest = torch.tensor([[1.0, 0], [0, 2], [30, 40], [torch.nan, 0], [torch.inf, 0]])
    own = torch.tensor([[30.0, 40], [0, -0.1], [0, 0]])
    expected = torch.tensor([[1.2, 1.6], [0, -2], [0, 0]])
    torch.testing.assert_close(byzflow.attack("backdoor(length=median)", honest, f=3, own=own), expected)
    models = byzflow.attack(
        "backdoor(scale=2, length=median)", honest + 5, f=3, own=own + 5, received=torch.full((2,), 5.0)
    )
    torch.testing.assert_close(models, 2 * expected + 5)
    with pytest.raises(NonFiniteRows):
        byzflow.attack("backdoor(length=median)", honest[3:], f=3, own=own)


def test_neurotoxin_leaves_the_largest_honest_coordinates_alone():
    honest = [{"a": torch.tensor([1.0, -9]), "b": torch.tensor([sign * 20.0, 3])} for sign in (1, -1)]
    (malicious,) = byzflow.attack("neurotoxin(masked=0.5)", honest, f=1, own=[{"b": torch.ones(2), "a": torch.ones(2)}])
    assert {name: values.tolist() for name, values in malicious.items()} == {"a": [1, 0], "b": [1, 0]}


@pytest.mark.parametrize(("shape", "pieces"), [((5,), 2), ((5,), 3), ((2, 4, 4), 4), ((1, 3, 3), 9)])
def test_the_pieces_add_up_to_the_trigger_of_the_test(shape, pieces):
    attack = byzflow.parse(f"backdoor(pieces={pieces}, share=1)", f=1)
    x, y = torch.zeros(2, *shape), torch.ones(2, dtype=torch.long)
    batches = [attack.poison_batch(x, y, 1.0, turn)[0] for turn in range(5, 5 + pieces)]
    assert all(batch.any() for batch in batches)
    assert torch.equal(sum(batches), attack.aim(x, y, 1.0)[0])
    with pytest.raises(DataError, match=f"1 numbers, got {pieces}"):
        attack.poison_batch(torch.zeros(2, 1), y, 1.0, 0)


def test_an_attacker_that_has_left_sends_its_update_as_it_is():
    attack, state, malicious = byzflow.parse("backdoor(scale=3, until=2)", f=1), {}, []
    for _ in range(3):
        result = attack.explain(torch.ones(3, 1), own=torch.ones(1, 1), **state)
        state, malicious = result.state, [*malicious, float(result.value)]
    assert malicious == [3, 3, 1]


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("switching(first=neurotoxin, second=ipm)", "poisons no data"),
        ("neurotoxin(knowledge=omniscient)", "knowledge=omniscient"),
        ("adaptive_backdoor(length=own)", "length must be median"),
    ],
)
def test_settings_without_an_effect_are_refused(spec, message):
    with pytest.raises(SpecError, match=message):
        byzflow.parse(spec, f=1)


@dataclass
class FakeBackdoorTraining:
    """A poisoned update moves along all inputs. The server drops one that moves the last by more than `limit`."""

    shapes: list
    limit: float
    state: dict = field(default_factory=dict)

    def compute_update(self, *, poisoned=True, project=None):
        update = torch.full((self.shapes[0][1],), float(poisoned))
        return update if project is None else project(update)

    def try_update(self, update):
        return -float(update.sum()), float(update[-1] <= self.limit)


@pytest.mark.parametrize("max_directions", [4, 256])
def test_the_adaptive_attacker_avoids_the_input_that_honest_clients_leave_alone(max_directions, monkeypatch):
    monkeypatch.setattr(adaptive_backdoor, "MAX_DIRECTIONS", max_directions)
    attack, honest = byzflow.parse("adaptive_backdoor", f=1), list(torch.eye(6)[:4])
    mean, training = torch.stack(honest).mean(0), FakeBackdoorTraining([(1, 6)], limit=0.01)
    for _ in range(8):
        malicious = attack.train(training, honest)
        assert malicious[-1] <= 0.01
    assert float((malicious - mean).norm()) == pytest.approx(1)  # without damping, 0.025 is the most that passes
    assert torch.equal(attack.train(FakeBackdoorTraining([(1, 6)], limit=-1), honest), mean)
