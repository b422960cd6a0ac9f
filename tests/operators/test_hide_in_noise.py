"""The attack that hides in the noise of honest updates."""

import pytest
import torch

import byzflow

HONEST = torch.tensor([[3.0, 2.0], [3.0, -2.0], [5.0, 0.0], [1.0, 0.0]])  # each is 2 from the mean (3, 0)
OWN = torch.tensor([[0.0, 1.0], [0.0, 5.0]])


@pytest.mark.parametrize(
    ("known", "expected"),
    [
        ({}, [-1.0, 0.0]),
        ({"own": OWN}, [0.0, -1.0]),
        ({"own": OWN, "clean": torch.tensor([-1.0, 0.0])}, [3.0, 0.0]),
        ({"clean": torch.zeros(2)}, [0.0, 0.0]),
    ],
)
def test_hide_in_noise_steps_against_the_clean_update(known, expected):
    torch.testing.assert_close(byzflow.attack("hide_in_noise(s=2)", HONEST, f=2, **known), torch.tensor([expected] * 2))


def test_the_default_aggregator_prefers_hide_in_noise_to_noisy_updates():
    generator = torch.Generator().manual_seed(0)
    clean = torch.randn(500, generator=generator) / 20
    honest = clean + torch.randn(8, 500, generator=generator)
    attackers = byzflow.attack("hide_in_noise(s=0.5)", honest, f=2, own=[clean, clean])
    result = byzflow.parse("arc | caf", f=2).explain(torch.cat([attackers, honest]))
    assert result.weights[:2].sum() >= 0.2
    assert result.value @ clean < 0
