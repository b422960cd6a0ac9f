"""What "auto" means in each release and kind of run, and how a checkpoint stores that."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal

RunKind = Literal[
    "server", "fifth", "validated", "minority", "single call", "ddp", "ddp chain", "gossip", "peer", "linear"
]
SERVER_KINDS: tuple[RunKind, ...] = ("server", "fifth", "validated", "minority")
"""A server with and without f, and the same two with validation data. A resumed run may switch among these."""
RULE_KEY = "auto_rule"
RELEASE_KEY = "auto_release"
OLD_POOLING_KEY = "auto_pools_ranks"


@dataclass(frozen=True)
class Policy:
    """The aggregator for f > 0, and the defaults for BatchNorm's statistics and for Lightning's metrics."""

    rule: str
    statistics: Literal["median", "clipped mean"] = "median"
    metrics: Literal["pooled", "healthy ranks"] | None = None
    kind: RunKind | None = None
    release: str = ""

    @property
    def keeps_common_numbers(self) -> bool:
        """Whether a server's result gets each number on which the senders agree, even if the rule has clipped it."""
        return tuple(map(int, self.release.split("."))) >= (0, 15) if self.release else False

    def make_state(self) -> dict[str, Any]:
        return {RULE_KEY: self.rule, RELEASE_KEY: self.release} if self.rule else {}


NAMED = Policy("")
"""The policy of a run that names its aggregator."""
POLICIES: dict[str, dict[tuple[RunKind, ...], Policy]] = {
    "0.4": {
        # It needs neither a history nor whole arrays, so a single call can run on the tiles of a pool.
        ("server", "validated", "minority", "single call"): Policy("clamped_mean"),
        # Other stages of a chain mix or smooth the gradients, so no rank has a history of its own.
        ("ddp", "ddp chain"): Policy("arc | caf", metrics="pooled"),
        ("gossip",): Policy("clamped_gossip"),
        ("linear",): Policy("arc | bounded_mean"),
    },
    "0.5": {
        ("server",): Policy("screened_mean"),
        ("validated", "minority"): Policy("validated_mean"),
        ("ddp",): Policy("monitored_mean", metrics="pooled"),
        ("gossip",): Policy("screened_gossip"),
    },
    "0.6": {
        ("server",): Policy("screened_mean(readmission=0.5)"),
        ("validated", "minority"): Policy("validated_mean(readmission=0.5, memory=true)"),
    },
    "0.7": {("validated", "minority"): Policy("validated_mean(readmission=0.5, memory=true, harm_tolerance=0.3)")},
    "0.8": {("validated", "minority"): Policy("vetted_mean")},
    "0.9": {
        ("server",): Policy("screened_mean(readmission=0.5, damp_drift=true)", "clipped mean"),
        ("validated",): Policy("vetted_mean(damp_drift=true, min_progress=0.5)", "clipped mean"),
        ("minority",): Policy("vetted_mean(damp_drift=true, min_progress=0.5, stretch=true)", "clipped mean"),
        ("ddp",): Policy("monitored_mean", "clipped mean", "healthy ranks"),
        ("gossip",): Policy("screened_gossip(damp_drift=true)"),
    },
    "0.10": {
        ("validated",): Policy("vetted_mean(damp_drift=true, min_progress=0.5, early_allowance=0.05)", "clipped mean"),
        ("minority",): Policy(
            "vetted_mean(damp_drift=true, min_progress=0.5, stretch=true, early_allowance=0.05, judge_samples=true)",
            "clipped mean",
        ),
    },
    "0.12": {("fifth",): Policy("adaptive_mean", "clipped mean")},
    "0.13": {("peer",): Policy("adaptive_gossip")},
    "0.14": {("ddp",): Policy("monitored_mean(detect_bias=true)", "clipped mean", "healthy ranks")},
    "0.15": {
        ("ddp",): Policy("monitored_mean(detect_bias=true, discount_repeats=true)", "clipped mean", "healthy ranks"),
        ("peer",): Policy("adaptive_gossip(fully_connected=true)"),
    },
}
"""The changes of each release, oldest first. Resumed runs depend on them, so a released entry never changes."""


def list_policies(release: str = "") -> dict[RunKind, Policy]:
    """Return the policy of each kind of run in a release, by default in the newest."""
    policies: dict[RunKind, Policy] = {}
    for name, changes in POLICIES.items():
        policies |= {kind: policy for kinds, policy in changes.items() for kind in kinds}
        if name == release:
            break
    policies.setdefault("fifth", policies["server"])  # before 0.12, an omitted f did not change the rule
    policies.setdefault("peer", policies["gossip"])
    return {kind: replace(policy, kind=kind, release=name) for kind, policy in policies.items()}


def read_policy(state: Mapping[str, Any], is_gossip_client: bool = False) -> Policy:
    """Return the policy of a stored run. Up to 0.9, it has no release, so the last one that fits counts."""
    rule = str(state.get(RULE_KEY, ""))
    if not rule:
        if is_gossip_client and "sender_evidence" in state:  # these stored no rule either
            return list_policies("0.9" if "drift_origin" in state else "0.8")["gossip"]
        return NAMED
    releases = ["0.9", "0.8", "0.7", "0.6", "0.5", "0.4"]
    if state.get(RELEASE_KEY):
        releases.insert(0, str(state[RELEASE_KEY]))
    elif rule == "monitored_mean" and not state.get(OLD_POOLING_KEY):
        releases.remove("0.9")
    policies = (policy for release in releases for policy in list_policies(release).values())
    return next((policy for policy in policies if policy.rule == rule), Policy(rule, metrics="pooled"))
