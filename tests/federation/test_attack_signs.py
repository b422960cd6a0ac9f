"""Attacks along the standard deviation are defined on gradients, which have the opposite sign of updates."""

import pytest
import torch

import byzflow
from byzflow.aggregation.attack_extras import _warn_once


@pytest.mark.parametrize("name", ["min_max", "min_sum", "alie", "dyn_opt"])
def test_the_other_sign_on_updates_is_the_attack_on_gradients(name):
    gradients = torch.randn(7, 20, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    extras = {"against": "krum"} if name == "dyn_opt" else {}
    published = byzflow.attack(name, gradients, f=3, **extras)
    torch.testing.assert_close(byzflow.attack(f"{name}(negative=false)", -gradients, f=3, **extras), -published)
    assert (published < gradients.mean(0)).all()


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("attack", "options", "count"),
    [
        ("min_max", {"topology": "complete"}, 1),
        ("min_sum", {"exchange": "updates"}, 1),
        ("mixture(first=alie(z=1), second=ipm)", {"exchange": "updates"}, 1),
        ("min_max", {"exchange": "gradients"}, 0),
        ("min_max(negative=false)", {"exchange": "updates"}, 0),
        ("min_max(direction=sign)", {"exchange": "updates"}, 0),
        ("alie(z=-1)", {"exchange": "updates"}, 0),
    ],
)
def test_the_log_says_once_which_sign_matches_the_paper(attack, options, count, caplog):
    _warn_once.cache_clear()
    data = torch.eye(2), torch.arange(2)
    nodes = [byzflow.LearnerNode(torch.nn.Linear(2, 2), data) for _ in range(3)]
    nodes += [byzflow.AttackNode(attack), byzflow.AttackNode(attack)]
    byzflow.Federation(nodes, aggregator="median", f=2, begin="copy", **options).train(rounds=2)
    assert caplog.text.count("negative=false") == count
