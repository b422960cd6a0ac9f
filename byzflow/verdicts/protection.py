"""More suspects than f, or a risen validation loss, each with its next step."""

from byzflow.records.record import Basis as Basis
from byzflow.verdicts.hosts import HOSTS_BY_NAME

# A healthy fine-tuning may raise the validation loss a little above its first value.
MAX_LOSS_RATIO = 2.0
WRONG = "wrong"
UNSUITABLE = "unsuitable"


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
