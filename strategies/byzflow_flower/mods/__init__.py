"""Attacks and faults of clients as Flower mods, such as `ClientApp(mods=[byzantine(sign_flip, f=3)])`.
They act on training only and know only their own client. For attacks that need other clients, use `AttackedGrid`."""

from collections.abc import Mapping

from flwr.app import Context

from byzflow.errors import SpecError
from byzflow.registry.spec import parse_attack
from byzflow_flower.mods.absent import crash, silent, slow
from byzflow_flower.mods.broken import MALFORMED, malformed, wrong_keys
from byzflow_flower.mods.lying import free_rider, gaussian, inflate_weight, nan, send, sends_alone, sign_flip
from byzflow_flower.mods.poisoning import backdoor, label_flip, wants_backdoor, wants_label_flip
from byzflow_flower.mods.who import Choice, ClientAppCallable, Mod, byzantine, partition, reveal_partition

__all__ = [
    "MALFORMED", "MODS", "ClientAppCallable", "Mod", "backdoor", "byzantine", "chosen", "crash", "free_rider",
    "gaussian", "inflate_weight", "label_flip", "malformed", "nan", "partition", "reveal_partition", "send",
    "sends_alone", "sign_flip", "silent", "slow", "wants_backdoor", "wants_label_flip", "wrong_keys",
]  # fmt: skip

MODS: Mapping[str, Mod] = {
    "sign_flip": sign_flip,
    "gaussian": gaussian,
    "nan": nan,
    "label_flip": label_flip,
    "backdoor": backdoor,
    "free_rider": free_rider,
    "inflate_weight": inflate_weight,
    "wrong_keys": wrong_keys,
    "silent": silent,
    "crash": crash,
}


def chosen(key: str, mods: Mapping[str, Mod] | None = None) -> Mod:
    """Return a mod that acts as the attack that the run-config names under `key`.

    Other names, such as those of omniscient attacks, have no effect. `mods` are the mods to choose from. Default: all
    of MODS and MALFORMED, and each installed attack that needs only its own update, such as "ipm(tau=3)". In a name,
    `-` means `_`.
    """

    def choose(context: Context) -> Mod | None:
        name = str(context.run_config[key])
        choices = {**MODS, **MALFORMED} if mods is None else mods
        mod = choices.get(name.replace("-", "_"))
        if mod is None and mods is None and _is_single_client_attack(name):
            mod = send(name)
        return mod

    return Choice(choose)


def _is_single_client_attack(spec: str) -> bool:
    try:
        return sends_alone(parse_attack(spec))
    except SpecError:
        return False
