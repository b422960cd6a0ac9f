"""The signs that the protection has failed, and the remedy."""

from __future__ import annotations

from typing import TypedDict

# A healthy fine-tuning may raise the validation loss a little above its first value.
MAX_LOSS_RATIO = 2.0
WRONG = "wrong"
UNSUITABLE = "unsuitable"


class Basis(TypedDict, total=False):
    """What a server knew when it judged a round, as JSON. Files before version 0.8 have none."""

    f: int
    first_loss: float
    loss: float
    """These two are validation losses."""
    doubt: str
    """WRONG if `server_loss` has failed its test, and UNSUITABLE if the aggregator warns of it."""
    sources: dict[str, str]
    """The `Source` of the finding on each sender of this round that is suspect or unusual."""
    updates: int
    votes: int
    """If too few updates were usable: their number, and that of the missing ones that counted as no change."""
    is_zero: bool
    """Whether the aggregate was zero, although not all updates were."""
    is_outvoted: bool
    """Whether at least half of a sample was dropped, because it raised the validation loss."""
    lacks_agreement: bool
    """Whether a fault could hide among updates that have always differed much, without a validation loss."""


def describe_excess(basis: Basis, suspects: int) -> str:
    """Return that a round has more suspects than f, or ""."""
    if suspects <= basis.get("f", suspects):
        return ""
    noun = "suspect" if suspects == 1 else "suspects"
    return f"{suspects} {noun} took part, but the aggregator tolerates only f={basis['f']}"


def describe_loss(basis: Basis) -> str:
    if "loss" not in basis or "first_loss" not in basis or "doubt" in basis:
        return ""
    return f"the validation loss went from {basis['first_loss']:.3g} to {basis['loss']:.3g} before the latest round"


def describe_loss_growth(basis: Basis) -> str:
    """Return that the validation loss is far above its first value, or ""."""
    has_grown = basis.get("loss", 0) > MAX_LOSS_RATIO * basis.get("first_loss", 0) > 0
    return describe_loss(basis) if has_grown else ""


def describe_remedy(basis: Basis, suspects: int, participants: int) -> str:
    f = basis.get("f", 0)
    needed = max(suspects, f + 1)
    check = "check the suspects" if suspects > f else "check the clients' learning rate and the validation data"
    if 2 * needed >= participants:
        limit = f"No f covers {needed} of {participants} participants."
        return f"{limit} Next: {check}, fix or exclude the faulty participants, and train again."
    setting = f"f={needed}" if f else f"'auto' and f={needed}"
    if 2 * (needed + 1) < participants:
        setting += " or more"
    return (
        f"Next: {check}, and train again with {setting}. "
        "Robust and RobustServer tolerate any minority if you pass server_loss and omit f."
    )


def list_new_failures(basis: Basis, suspects: int, participants: int, logged: set[str]) -> list[str]:
    """Return a warning for each sign in this round that is not in `logged`, and add it there."""
    lines = []
    for sign, text in ("suspects", describe_excess(basis, suspects)), ("loss", describe_loss_growth(basis)):
        if text and sign not in logged:
            logged.add(sign)
            lines.append(f"the protection may have failed: {text}. {describe_remedy(basis, suspects, participants)}")
    return lines
