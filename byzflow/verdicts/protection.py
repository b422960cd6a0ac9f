"""More suspects than f, or a risen validation loss, each with its next step."""

from __future__ import annotations

from typing import TypedDict

from byzflow.verdicts.hosts import HOSTS_BY_NAME

# A healthy fine-tuning may raise the validation loss a little above its first value.
MAX_LOSS_RATIO = 2.0
WRONG = "wrong"
UNSUITABLE = "unsuitable"


class Basis(TypedDict, total=False):
    """What a server knew when it judged a round, as JSON."""

    f: int
    is_raised: bool
    """Whether gross faults have raised this round's f."""
    host: str
    """The class that tolerates a fifth without a given f, as the name of a `RoundHost`."""
    first_loss: float
    loss: float
    next_loss: float
    """These three are validation losses: at the start, before this round, and after it."""
    is_loss_of_sites: bool
    """Whether participants computed them on their own data, so that the page of one site must not show them."""
    final_metrics: dict[str, float]
    """In the last round of a Flower run, the server's own evaluation of the model that the run returns."""
    doubt: str
    """WRONG if `server_loss` has failed its test, and UNSUITABLE if the aggregator warns of it."""
    sources: dict[str, str]
    """The `Source` of the finding on each sender of this round that is suspect or unusual."""
    dropped: dict[str, str]
    """The reason for each sender whose update a filter has dropped. That is no lasting exclusion."""
    claims: dict[str, str]
    """The name or partition that each Flower client of this round reports, or the examples of a rejected one."""
    identical: int
    """The number of equal updates, if they are at least half of the round."""
    updates: int
    votes: int
    """If too few updates were usable: their number, and that of the missing ones that counted as no change."""
    is_zero: bool
    """Whether the aggregate was zero, although not all updates were."""
    is_outvoted: bool
    """Whether at least half of a sample was dropped, because it raised the validation loss."""
    lacks_agreement: bool
    """Whether a fault could hide among updates that have always differed much, without a validation loss."""
    delays: dict[str, float]
    seconds: float
    """If a few clients or peers have cost most of the run's time so far: the seconds of each, and those of the run."""
    has_grace: bool
    """Whether these delays arose despite `grace`."""
    slow: dict[str, list[float]]
    """For each client that `grace` keeps leaving behind: the `grace` that it needs and its usual seconds, or []."""
    late: dict[str, list[float]]
    """For each client that keeps answering after the timeout: the `timeout` that it needs, and its usual seconds."""
    hung: list[str]
    hung_in_evaluation: list[str]
    """The clients for which this round's training, or the last evaluation, did not wait because of `hung_timeouts`."""


def describe_excess(basis: Basis, suspects: int, participants: int) -> str:
    """Return that a round has more suspects than f, or ""."""
    f = basis.get("f", suspects)
    if suspects <= f:
        return ""
    noun = "suspect" if suspects == 1 else "suspects"
    text = f"{suspects} {noun} took part, but f is {f}, so the protection may have failed."
    if 2 * suspects >= participants:
        return f"{text} No f covers half of a round, so train again without those that prove faulty."
    setting = f'"auto" and f={suspects}'
    if basis.get("host") in HOSTS_BY_NAME:
        setting = HOSTS_BY_NAME[basis["host"]].call_with_f.format(suspects)
    elif 2 * (suspects + 1) < participants:
        setting += " or more"
    return f"{text} If they are faulty, train again with {setting}."


def describe_identical(basis: Basis) -> str:
    if "identical" not in basis:
        return ""
    return (
        f"{basis['identical']} updates are identical, so the model may learn from only one participant. Check that "
        "each has its own data, and that a loop stores deepcopy(model.state_dict())."
    )


def has_credible_loss(basis: Basis) -> bool:
    return "loss" in basis and "first_loss" in basis and "doubt" not in basis


def describe_loss_growth(basis: Basis) -> str:
    """Return that the validation loss is far above its first value, or ""."""
    if not has_credible_loss(basis):
        return ""
    loss = basis.get("next_loss", basis["loss"])
    if not loss > MAX_LOSS_RATIO * basis["first_loss"] > 0:
        return ""
    return (
        f"the validation loss has risen from {basis['first_loss']:.3g} to {loss:.3g}, as with a high learning "
        "rate, overfitting or an attack. Test the model before you use it."
    )


def list_new_failures(basis: Basis, suspects: int, participants: int, logged: set[str]) -> list[str]:
    """Return a warning for each sign in this round that is not in `logged`, and add it there."""
    texts = {"suspects": describe_excess(basis, suspects, participants), "loss": describe_loss_growth(basis)}
    texts["identical"] = describe_identical(basis)
    new = {sign: text for sign, text in texts.items() if text and sign not in logged}
    logged.update(new)
    return list(new.values())
