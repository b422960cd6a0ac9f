"""The last line of an attacked run: who attacked, whom the protection reported, and how often a trigger worked."""

from collections.abc import Sequence
from logging import getLogger
from typing import Any

from byzflow.verdicts.verdict import SUSPECT
from byzflow_lightning.reducer.robust_reducer import RobustReducer

OWN_POISON = " byzflow does not know a trigger of your own: to measure one, log attack_success in validation_step."


def log_summary(trainer: Any, attackers: Sequence[str], action: str, if_unmeasured: str) -> None:
    """Every rank must call this, because reading the metrics may synchronize them. Name attackers as a verdict does."""
    metrics = trainer.callback_metrics
    if not trainer.is_global_zero:
        return
    shares = " and ".join(f"{float(metrics[name]):.0%}" for name in metrics if name.split("/")[0] == "attack_success")
    success = f" The trigger worked on {shares} of the samples in the last validation." if shares else if_unmeasured
    parts = trainer.strategy, *trainer.callbacks
    verdicts = (part.__verdict__() for part in parts if hasattr(part, "__verdict__"))
    reducers = [part.reducer for part in parts if isinstance(getattr(part, "reducer", None), RobustReducer)]
    excluded = {f"rank {rank}" for reducer in reducers for rank in reducer.monitor.list_excluded_ranks()}
    results = ["No protection has judged the run."]
    if verdict := next(verdicts, None):
        findings = [(finding.participant.partition(" (")[0], finding.kind) for finding in verdict.findings]  # no device
        honest = [name for name, kind in findings if kind == SUSPECT and name not in attackers]
        results = [f"The protection wrongly suspected {name}." for name in honest]
        for name in attackers:
            kinds = ", ".join(kind for participant, kind in findings if participant == name)
            if name in excluded:
                results.append(f"exclude_ranks kept {name} out.")
            else:
                results.append(f"The protection found {name} ({kinds})." if kinds else f"The protection missed {name}.")
    summary = f"{', '.join(attackers)} {action}. {' '.join(results)}{success}"
    getLogger("byzflow_lightning").warning("Summary of the attack: %s", summary)
