"""Each sender of a `RobustServer` has a name of its own in the verdict."""

import torch

from byzflow import RobustServer, make_verdict


def test_an_int_and_a_text_that_look_alike_stay_two():
    server = RobustServer()
    for senders in [1, 2, 3, 4, "node 1"], [1, 2, 3, 4]:
        updates = {sender: torch.ones(4) for sender in senders}
        server.aggregate(updates | {1: torch.full((4,), torch.nan)}, start=0)
    verdict = make_verdict(server)
    assert "1 of 5 participants" in verdict.lines()[0]
    assert [finding.participant for finding in verdict.findings] == ["1"]
