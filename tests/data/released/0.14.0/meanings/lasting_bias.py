"""`monitored_mean` with and without its test for a lasting bias."""

import numpy as np

import byzflow

from .tools import program


@program
def only_detect_bias_excludes_a_biased_sender():
    def list_excluded(rule):
        generator = np.random.RandomState(0)
        offset = 0.4 * generator.randn(600)
        server = byzflow.RobustServer(rule, f=1)
        for updates in 0.7 + generator.randn(60, 4, 600):
            updates[2] += offset
            outcome = server.aggregate(dict(enumerate(updates)))
        return sorted(outcome.excluded)

    return {rule: list_excluded(rule) for rule in ("monitored_mean", "monitored_mean(detect_bias=true)")}
