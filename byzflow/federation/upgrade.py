"""Reads the checkpoints and the pickles of federations that earlier releases wrote."""

import json
import re
import secrets
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from byzflow.errors import ModelError
from byzflow.learning.trained_model import read_model_file
from byzflow.records.record import RoundRecord
from byzflow.upgrade.states import Converter, State, make_converter


def read_writer_state(
    saved: Mapping[str, Any], model_file: Path, history: Sequence[RoundRecord], warn: Callable[[str], None]
) -> dict[str, Any]:
    """Return the state of a `ModelWriter`. Up to 0.16, only the model's file held the best round.

    That file counts unless the checkpoint's metadata or its report of that round show that it is another run's.
    """
    state: dict[str, Any] = {"run_id": "true", "choice": "{}", "best_arrays": {}}  # each draft had this id
    try:
        arrays, metadata = read_model_file(model_file)
        best = json.loads(metadata["best"])
        is_reached = best["rounds"] <= saved["rounds"]
        is_own = saved.get("metadata", {}).items() <= metadata.items() and not _contradicts_reports(best, history)
    except ModelError, LookupError, ValueError, TypeError:
        return state
    if not is_own:
        warn(f"{model_file} holds the best round of another run, so only the rounds from now on compete")
        return state | {"run_id": secrets.token_hex(8)}
    if not is_reached:  # the run repeats that round
        return state
    choice = {"best": best, "cannot_compare": bool(saved.get("outdated_model"))}
    return state | {"choice": json.dumps(choice), "best_arrays": arrays}


def _contradicts_reports(best: Mapping[str, Any], history: Sequence[RoundRecord]) -> bool:
    name = best["metric"]
    for report in history:
        if report.round + 1 != best["rounds"]:
            continue
        if best["sites"]:
            return any(report.sites.get(node, {}).get(name, value) != value for node, value in best["sites"])
        return bool(report.metrics.get(name, best["value"]) != best["value"])
    return False


def read_exchange(saved: Mapping[str, Any]) -> str:
    """A checkpoint that names no exchange is from a release that took gradients where the aggregator has no f."""
    has_f = re.search(r"\bf=[1-9]", str(saved.get("aggregator", "")))
    return str(saved.get("exchange", "updates" if has_f else "gradients"))


def convert_history(history: list[Any], state: State) -> State:
    """In 0.1, a history held its list."""
    history.extend(state.pop("rounds", ()))
    return state


CONVERTERS: dict[str, Converter] = {
    "byzflow.federation.nodes.AttackNode": make_converter(
        {"_against": "_aggregator", "_step": "_step_method", "_lies": "_attack_calls"}, _aggregator=""
    ),
    "byzflow.federation.nodes.LearnerNode": make_converter(
        validation=None, aim=None, site_test=None, together=None, _worker_momentum=0.0, _min_site_rows=1
    ),
    "byzflow.federation.round_report.history.History": convert_history,
    "byzflow.federation.runtime.members.VirtualNode": make_converter({"_making": "_build_lock"}),
}
