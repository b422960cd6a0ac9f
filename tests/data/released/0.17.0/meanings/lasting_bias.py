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
            outcome = server.aggregate(dict(enumerate(updates)), start=0)
        return sorted(outcome.excluded)

    return {rule: list_excluded(rule) for rule in ("monitored_mean", "monitored_mean(detect_bias=true)")}


@program
def repeated_batches_exclude_nobody_with_discount_repeats():
    def has_exclusion(rule):
        generator = np.random.RandomState(0)
        server = byzflow.RobustServer(rule, f=1)
        batches = generator.randn(3, 4, 600) * np.array([1, 1, 1, 4])[:, None]
        return any(server.aggregate(dict(enumerate(updates)), start=0).excluded for updates in batches.repeat(15, 0))

    parameters = ("", "(detect_bias=true)", "(detect_bias=true, discount_repeats=true)")
    return {f"monitored_mean{text}": has_exclusion(f"monitored_mean{text}") for text in parameters}
