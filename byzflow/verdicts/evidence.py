"""The evidence on a sender as data, and its sentences. `aggregation.suspects.judge_sender` turns it into a finding."""

from enum import StrEnum, auto
from typing import NamedTuple


class Source(StrEnum):
    """What was measured. Audits and checkpoints store the values."""

    AGREEMENT = auto()
    CONCENTRATION = auto()
    EXTREME_NORM = auto()
    VALIDATION = auto()
    GROUP = auto()  # it explains a lost weight, and never counts against a sender
    DRIFT = auto()  # the same
    OTHER = auto()  # a plugin's reason. The monitor measures the rest
    PROGRESS = auto()
    NORM = auto()
    ZERO = auto()
    COPY = auto()
    STALE = auto()
    LOSS_JUMP = auto()
    LOSS_RATIO = auto()
    NEW_DIRECTION = auto()
    NORM_JUMP = auto()
    CONCENTRATION_JUMP = auto()


STRONG = 1.0  # three such rounds in a row make a suspect
WEAK = 0.3  # it makes a sender unusual, but never suspect
FILTERED = "dropped its update, which may be poisoned or come from unusual data"
PREVALENCE = "prevalence"  # in place of a source, if it explains an opposed direction
DISAGREES = "its updates disagree with the others"
PAUSED = "as with local early stopping, or if its training has stopped"
SENTENCES = {
    Source.STALE: "it repeats its previous reply, as with a stale model",
    Source.LOSS_JUMP: "its reported loss has jumped, as after a change of its labels or units",
    Source.NEW_DIRECTION: "its updates have abruptly changed direction, as after a change of its data, labels or code",
    Source.NORM_JUMP: "the norm of its updates has jumped, as after a change of its learning rate or units",
    Source.CONCENTRATION_JUMP: "its updates have abruptly become concentrated on fewer parameters, as after a change "
    "of its code",
    Source.CONCENTRATION: "its updates are concentrated on a few parameters",
    Source.EXTREME_NORM: "its updates have a far larger norm than the others",
    Source.GROUP: "it is in a group whose similar updates do not clearly lower the validation loss",
    Source.DRIFT: "it loses weight, because it keeps pushing further along the sum of the earlier steps, as a steady "
    "attacker or a large honest site does",
    Source.ZERO: "its updates are zero",
    Source.COPY: "its updates equal those of another participant, and either may be the original",
}


class Evidence(NamedTuple):
    """One measurement of a sender. A `strength` below 0 speaks for the sender."""

    source: Source
    strength: float
    rounds: int = 1
    size: float | None = None
    """A share of the loss for VALIDATION, a cosine for PROGRESS, and a multiple of the median for the others."""
    reference: float = 1.0
    """The median cosine for PROGRESS, and the examples relative to the median for NORM."""
    agreement: float | None = None
    """The mean cosine with the others, if the strength rests on it. Non-IID data may then explain it."""
    reason: str = ""
    """For OTHER."""

    def describe(self) -> str:
        size = self.size or 0.0
        match self.source:
            case Source.AGREEMENT:
                return f"{DISAGREES} (mean cosine {self.agreement:z.2f})"
            case Source.VALIDATION if size > 0:
                return f"it raised the validation loss by {_round_size(100 * size)}% on average"
            case Source.VALIDATION:
                return f"it raised the validation loss in {self.rounds} of its recent rounds"
            case Source.PROGRESS:
                verb = "point against" if size < 0 else "barely align with"
                return f"its updates {verb} the others' progress (cosine {size:.2f}, median {self.reference:.2f})"
            case Source.LOSS_RATIO:
                return f"it reports {_round_size(size)} times the median loss, so check its units and scaling"
            case Source.NORM:
                text = f"its updates are {_round_size(size)} times the usual size"
                if round(self.reference) > 1:
                    text += f", and it has {_round_size(self.reference)} times the examples"
                return text
        return SENTENCES.get(self.source, self.reason)


def is_credible(source: str, is_loss_doubted: bool) -> bool:
    """Return whether evidence may count against a sender. A doubted validation loss accuses nobody."""
    return not (is_loss_doubted and source == Source.VALIDATION)


def infer_source(sentence: str) -> Source:
    """Return the source of a reason that has none, as an exclusion or an absent sender, as far as a decision needs."""
    return Source.VALIDATION if "validation loss" in sentence else Source.OTHER


def _round_size(size: float) -> str:
    return format(float(f"{size:.2g}"), ",g")
