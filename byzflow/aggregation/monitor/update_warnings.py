"""The warnings of updates that the aggregator serves badly."""

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, NamedTuple

import numpy as np
from numpy.typing import NDArray

from byzflow.aggregation.monitor.concentration import describe_concentration
from byzflow.common.attributes import StoredPart
from byzflow.common.text.name_lists import join_names
from byzflow.engine.array_passes import ArrayPasses
from byzflow.engine.screening import ScreenedMixing
from byzflow.errors import sanitize_line
from byzflow.operators import Operator
from byzflow.rows import AnyRows, Rows
from byzflow.verdicts.hosts import RoundHost
from byzflow.verdicts.rounds import MAX_NAMES, MIN_COMPARED_ROUNDS

# An odd number also finds an attack in each second round.
ROUNDS_BETWEEN_CHECKS = 5
MIN_COORDINATES = 200
MAX_DENSITY = 0.25
# Only coordinates that anybody changes count, so frozen layers make no update sparse.
MAX_SHARED_DENSITY = 0.7
SPARSE = (
    "the updates are sparse, as with top-k compression or large embeddings, so they are hard to compare, and an "
    "attacker may stay unnoticed. "
)
UNCHANGED = (
    "no participant changed the model: the learning rate is 0, or the steps are too small for the precision of its "
    "numbers"
)


class Observation(NamedTuple):
    """The finite updates of a round. `sample` has some of their coordinates, (n, k), and `view_rows` returns all.

    `sizes`, `losses`, `models` and `test_losses` are as in `judge_updates`.
    """

    senders: Sequence[Hashable]
    sample: NDArray[Any]
    view_rows: Callable[[], AnyRows]
    sizes: Sequence[float] = ()
    losses: Sequence[float] = ()
    models: Sequence[NDArray[Any]] = ()
    test_losses: Sequence[float] = ()


class UpdateWarnings(StoredPart):
    STORED: ClassVar = {
        "rounds": "_rounds",
        "sparse_rounds": "_sparse_rounds",
        "frozen_rounds": "_frozen_rounds",
        "has_warned": "_has_warned",
    }

    def __init__(self) -> None:
        self._rounds = 0
        self._sparse_rounds = 0  # in a row
        self._frozen_rounds = Counter[str]()  # by array
        self._has_warned: set[str] = set()

    def list_warnings(
        self,
        operator: Operator,
        f: int,
        updates: Observation,
        frozen: Mapping[str, Collection[Hashable]],
        aggregate: Any,
        host: RoundHost,
    ) -> list[str]:
        """Return the new warnings after a round. `frozen` has the senders that change each frozen array."""
        if not f or len(updates.senders) <= 2 * f:  # missing senders vote for no change, and lower all limits
            return []
        self._rounds += 1
        warnings = {}
        is_early = self._rounds <= MIN_COMPARED_ROUNDS  # later, the model may have converged
        if is_early and not updates.sample.any() and not ArrayPasses(updates.view_rows()).norms.peaks.any():
            warnings["unchanged"] = UNCHANGED
        if self._rounds % ROUNDS_BETWEEN_CHECKS == 1 and "concentrated" not in self._has_warned:
            warnings["concentrated"] = describe_concentration(operator, updates.senders, updates.view_rows)
        if isinstance(operator.parts[-1], ScreenedMixing) and not operator.needs_server_loss:
            self._sparse_rounds = self._sparse_rounds + 1 if _is_sparse(updates.sample) else 0
            if self._sparse_rounds >= MIN_COMPARED_ROUNDS:
                warnings["sparse"] = SPARSE + host.validation_advice
        new = {kind: text for kind, text in warnings.items() if text and kind not in self._has_warned}
        self._has_warned.update(new)
        self._frozen_rounds.update(frozen.keys())
        due = {name: nodes for name, nodes in frozen.items() if self._frozen_rounds[name] == MIN_COMPARED_ROUNDS}
        frozen_warnings = _describe_frozen(operator, f, due, aggregate, host) if due else ()
        return [*new.values(), *frozen_warnings]


def count_identical(sample: NDArray[Any]) -> int:
    """Return how many updates are equal, if at least half are; else 0. Signs and constants can be equal by chance."""
    ((data, count),) = Counter(row.tobytes() for row in sample).most_common(1)
    if count < max(2, len(sample) / 2):
        return 0
    magnitudes = np.unique(np.abs(np.frombuffer(data, sample.dtype)))
    return count if np.count_nonzero(magnitudes) > 1 else 0


def _is_sparse(sample: NDArray[Any]) -> bool:
    is_changed = sample != 0
    if is_changed.all():
        return False
    counts = np.count_nonzero(is_changed, axis=1)
    usual_count = np.median(counts)
    if sample.shape[1] < MIN_COORDINATES or usual_count >= MAX_DENSITY * sample.shape[1]:
        return False
    return bool(usual_count < MAX_SHARED_DENSITY * is_changed[counts <= usual_count].any(0).sum())


def _describe_frozen(
    operator: Operator, f: int, frozen: Mapping[str, Collection[Hashable]], aggregate: Any, host: RoundHost
) -> Iterator[str]:
    """Yield a warning for the arrays that the other senders still change a little, and one for those that stay."""
    passes = ArrayPasses(Rows.of([aggregate]))
    moving = {name for name, peaks in zip(passes.names, passes.norms.peaks, strict=True) if peaks.any()}
    place = host.place_of_own_layers

    def list_senders(names: Iterable[str]) -> str:
        return join_names(dict.fromkeys(f"node {node}" for name in names for node in frozen[name]), MAX_NAMES)

    if slow := [name for name in frozen if name in moving]:
        yield sanitize_line(
            f"the updates of {list_senders(slow)} change {join_names(slow, MAX_NAMES)} far more than the others do, so "
            "the clipping removes most of that change. Compare their learning rates for these arrays. If they are "
            f"personal layers, keep them {place}"
        )
    if unlearned := [name for name in frozen if name not in moving]:
        remedies = f'use "auto" with a lower f, or keep such personal layers {place}'
        if host.has_heads:
            remedies = f'list them in heads, which needs "auto", or keep such personal layers {place}'
        if "trusted" in operator.accepts:
            remedies += ". Or check these clients, and add them to trusted_nodes"
        yield sanitize_line(
            f"the model does not learn {join_names(unlearned, MAX_NAMES)}: at most f={f} clients change each of these "
            f"arrays ({list_senders(unlearned)}), so the clipping removes that change. If the arrays should be "
            f"frozen, freeze them there too. Otherwise {remedies}"
        )
