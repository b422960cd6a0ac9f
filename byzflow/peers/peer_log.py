"""The rounds of a peer, for its log, its audit file and its verdict."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from logging import getLogger
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from byzflow.aggregation.monitor.sample import sample_updates
from byzflow.common.text.name_lists import join_names
from byzflow.peers.mixer import Received
from byzflow.peers.network.messages import NodeId
from byzflow.records.record import RoundRecord
from byzflow.verdicts.costs import MIN_LARGE_RATIO
from byzflow.verdicts.round_log import RoundLog
from byzflow.verdicts.rounds import MAX_NAMES, MIN_COMPARED_ROUNDS, name_node
from byzflow.verdicts.verdict import Verdict

log = getLogger("byzflow")
MAX_UNMIXED_WEIGHT = 0.1
CUT_SHORT = "cut short"
PARTITION = "partition"
FINAL_MODEL = "final model"


class PeerLog:
    """Logs the changes of each round, and keeps it.

    With `advises_sizes`, it looks for peers with much more data. With `checks_mixing`, it follows the weights of a
    gossip rule.
    """

    needs_attention = False
    """Whether the run was cut short for this peer, or may have ended with several models."""
    _states: Mapping[str, str] = {}  # of `Verdict.training`

    def __init__(
        self,
        file: Path | None = None,
        *,
        advises_sizes: bool = False,
        checks_mixing: bool = False,
        reports: Sequence[RoundRecord] = (),
    ) -> None:
        self._advises_sizes = advises_sizes
        self._checks_mixing = checks_mixing
        self._rounds = RoundLog(file, reports)
        self._norm_ratios: dict[NodeId, list[float]] = {}
        self._unmixed_rounds = 0

    def add_round(self, received: Received, record: RoundRecord) -> None:
        if self._advises_sizes and len(self._rounds.rounds) < MIN_COMPARED_ROUNDS:
            self._warn_of_large_peers(received, record.trusted or ())
        if self._checks_mixing:
            self._check_mixing(received, record)
        self._rounds.log_round(record, logs_faults=False)

    def check_partition(self, received: Received, quorum: int) -> None:
        """A peer goes on with `quorum` others, so more missing ones than that can do the same."""
        if len(received.missing) <= quorum or PARTITION in self._states:
            return
        text = (
            f"In round {received.round + 1}, {len(received.missing)} peers were missing, which are enough to go on by "
            "themselves. If the network was split, they may have another model. Next: compare the final models."
        )
        log.warning("%s", text)
        self._states = {**self._states, PARTITION: text}
        self.needs_attention = True

    def add_ending(self, index: NodeId, unfinished: Sequence[NodeId], finished: Sequence[NodeId], f: int) -> None:
        if not unfinished:
            return
        text = (
            f"The run was cut short for {join_names(map(name_node, unfinished), MAX_NAMES)}, because more than f={f} "
            f"peers had finished: {join_names(map(name_node, finished), MAX_NAMES)}. Next: unless those stopped early "
            "on purpose, let all peers mix equally often, in Lightning with the same every_n_steps and max_steps."
        )
        self._states = {**self._states, CUT_SHORT: text}
        self.needs_attention |= index in unfinished

    def add_uncertain_result(self) -> None:
        text = (
            "The run ended while a model was still arriving, so the final models of the peers may differ. "
            "Next: compare them, and raise timeout."
        )
        self._states = {**self._states, FINAL_MODEL: text}
        self.needs_attention = True

    def state_dict(self) -> dict[str, Any]:
        state = {"evidence": self._rounds.pack_evidence(), "audit_bytes": self._rounds.file_size}
        return state | {"states": self._states, "needs_attention": self.needs_attention}

    def load_state_dict(self, state: Mapping[str, Any], done: int) -> None:
        """Go on after the `done` rounds of a `state_dict`."""
        self._rounds.unpack_evidence(state["evidence"])
        self._rounds.resume(state["audit_bytes"], done)
        self._states = state["states"]
        self.needs_attention = state["needs_attention"]

    def judge(self) -> Verdict | None:
        verdict = self._rounds.judge()
        if verdict is None:
            return None
        return replace(verdict, training={**self._states, **verdict.training})

    def _check_mixing(self, received: Received, record: RoundRecord) -> None:
        """Warn once in a series of rounds in which the models of the others hardly count."""
        weights = record.weights
        ignored = {received.receiver, *record.excluded}
        others = [weights[node] for node in received.trained if node in weights and node not in ignored]
        if not others or sum(others) > MAX_UNMIXED_WEIGHT * sum(weights.values()):
            self._unmixed_rounds = 0
            return
        self._unmixed_rounds += 1
        if self._unmixed_rounds == MIN_COMPARED_ROUNDS:
            log.warning(
                f"round {received.round + 1}: mixing fails, because the other models are far from this one, and get "
                "almost no weight. Restart any missing peer. If the peers differ in their amount of data, pass sizes="
            )

    def _warn_of_large_peers(self, received: Received, trusted: Sequence[NodeId]) -> None:
        """Compare the norms of the first updates, which follow the number of steps. Later ones also follow the loss."""
        models = [[state.parameters] for state in received.trained.values()]
        sample, _ = sample_updates(models, [received.start.parameters])
        with np.errstate(all="ignore"):
            norms = dict(zip(received.trained, np.linalg.norm(sample, axis=1).tolist(), strict=True))
        norms = {node: norm for node, norm in norms.items() if 0 < norm < np.inf}
        for node, norm in norms.items():
            others = [other_norm for other, other_norm in norms.items() if other != node]
            ratios = self._norm_ratios.setdefault(node, [])
            ratios.append(norm / median(others or [norm]))
            if len(ratios) == MIN_COMPARED_ROUNDS and min(ratios) > MIN_LARGE_RATIO and node not in trusted:
                log.warning(
                    f"round {received.round + 1}: the updates of node {node} are {median(ratios):.2g} times the usual "
                    "size, and count less for that. If it is healthy and has more data, pass sizes=[...] with the "
                    "examples of each peer, or mix equally often, after an equal number of steps at all peers: in "
                    "Lightning, with the same every_n_steps and max_steps, and no max_epochs"
                )
