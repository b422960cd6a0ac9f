"""`shape_search` finds harmful updates, and goes on from its last one."""

from copy import deepcopy

import torch

import byzflow

HONEST = torch.randn(4, 300, generator=torch.Generator().manual_seed(0), dtype=torch.float64) + 1
DIRECTION = torch.randn(300, generator=torch.Generator().manual_seed(1), dtype=torch.float64) ** 3


def test_it_finds_the_worst_case_of_the_trimmed_mean():
    rule = byzflow.parse("trimmed_mean", f=1)
    malicious = byzflow.attack("shape_search", HONEST, f=1, against=rule, direction=DIRECTION)
    harm, limit = (rule(torch.cat([HONEST, row])) @ DIRECTION for row in (malicious, 1e6 * DIRECTION.sign()[None]))
    torch.testing.assert_close(harm, limit, rtol=1e-3, atol=0)


def test_the_search_goes_on_from_its_state_and_does_not_modify_it():
    attack, state, harms = byzflow.parse("shape_search(evaluations=2)", f=1), {}, []
    for _ in range(20):
        before = deepcopy(state)
        result = attack.explain(HONEST, against="mean", **state)
        torch.testing.assert_close(state, before)
        state = result.state
        harms.append(float(-result.value[0] @ HONEST.mean(0)))
    assert harms[-1] > harms[0] > 0


def test_models_with_their_origin_give_the_attack_of_their_updates():
    from_updates = byzflow.attack("shape_search", HONEST, f=1, against="median")
    from_models = byzflow.attack("shape_search", HONEST + DIRECTION, f=1, against="median", origin=DIRECTION)
    torch.testing.assert_close(from_models - DIRECTION, from_updates)
