"""The settings of one run of the digits app: Flower's run-config with names, types and bounds."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields

from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.aggregation.participation import resolve_aggregator
from byzflow.errors import SpecError, UnknownOperator, advise_on_shortage
from byzflow.registry.plugins import AUTO
from byzflow_flower import mods
from byzflow_flower.digits.task import make_validation_loss
from byzflow_flower.robust.run_config import Scalar
from byzflow_flower.robust.strategy import Robust

VALIDATED = f"{AUTO} + validation"
# Attacks that a client makes alone, without knowing the other clients' updates.
CLIENT_SIDE = {
    "label_flip": mods.label_flip,
    "inflate_weight": mods.inflate_weight,
    "wrong_keys": mods.wrong_keys,
}


@dataclass(frozen=True)
class Settings:
    """Settings of one run. The run-config has the same keys in kebab-case, and byzflow's demo trains the same way.

    `attack` is "none", one of CLIENT_SIDE, or an attack that knows the honest updates, such as "alie(z=1.5)". For
    example, "label_flip" trains on flipped labels. The `malicious` clients are those with partitions 0, 1, and so on.
    `f` is the number of malicious clients that the aggregator must withstand; with 0 it is the plain mean. With
    "auto", None tolerates a fifth, or any minority with validation.
    """

    aggregator: str = ""
    f: int | None = 3
    attack: str = "none"
    malicious: int = 3
    num_server_rounds: int = 25
    seed: int = 0
    dirichlet_alpha: float = 1.0
    local_epochs: int = 2
    learning_rate: float = 0.15
    batch_size: int = 32

    def __post_init__(self) -> None:
        lowest = {"f": 0, "malicious": 0, "num_server_rounds": 1, "seed": 0, "local_epochs": 1, "batch_size": 1}
        if self.f is None:
            del lowest["f"]
        for name, bound in lowest.items():
            value = getattr(self, name)
            if not isinstance(value, int) or isinstance(value, bool) or value < bound:
                raise SpecError(f"{_to_kebab_case(name)} must be an integer >= {bound}, got {value!r}")
        for name in ("dirichlet_alpha", "learning_rate"):
            value = getattr(self, name)
            if not isinstance(value, int | float) or isinstance(value, bool) or not 0 < value < float("inf"):
                raise SpecError(f"{_to_kebab_case(name)} must be a number > 0, got {value!r}")

    @classmethod
    def from_run_config(cls, run_config: Mapping[str, Scalar]) -> Settings:
        """Return the settings of a run-config. Unknown keys belong to the user and are ignored.

        Without `malicious`, as many clients are malicious as f says.
        """
        values = {field.name: run_config.get(_to_kebab_case(field.name)) for field in fields(cls)}
        if values["malicious"] is None:
            values["malicious"] = values["f"]
        return cls(**{name: value for name, value in values.items() if value is not None})  # type: ignore[arg-type]

    def run_config(self) -> dict[str, Scalar]:
        """Return the settings as the run-config that Flower gives to an app."""
        return {_to_kebab_case(name): value for name, value in asdict(self).items() if value is not None}

    def make_strategy(self) -> Robust:
        """Return the protected FedAvg. The server measures the accuracy, so no client has to evaluate."""
        if self.aggregator == VALIDATED:
            aggregator: str | None = AUTO
            validates = self.f != 0
        elif self.aggregator == AUTO and self.f is None:
            return Robust(FedAvg(fraction_evaluate=0.0))
        else:
            aggregator = self.aggregator or None
            validates = resolve_aggregator(aggregator or "auto", self.f).needs_server_loss
        loss = make_validation_loss(self.seed) if validates else None
        return Robust(FedAvg(fraction_evaluate=0.0), aggregator, f=self.f, server_loss=loss)

    def check(self, clients: int) -> None:
        """Raise an error if the aggregator or the attack is not valid, or if f is too large for so many clients."""
        with advise_on_shortage("add clients, or lower f"):
            self.make_strategy().operator.check(clients)
        if self.malicious >= clients:
            raise SpecError(f"fewer than all {clients} clients can be malicious, got {self.malicious}")
        if not self.forges_replies:
            return
        try:
            attack = byzflow.parse(self.attack, f=self.malicious)
        except UnknownOperator as error:
            attacks = (entry.operator.name for entry in byzflow.installed().of_kind("attack"))
            names = ["none", *CLIENT_SIDE, *attacks]
            raise UnknownOperator(error.name, names, "attack", missing=error.missing) from None
        if not isinstance(attack, byzflow.Attack):
            raise SpecError(f"{self.attack} is not an attack")
        attack.check(clients - self.malicious)

    @property
    def forges_replies(self) -> bool:
        """Whether an attack that knows the honest replies replaces the malicious ones."""
        return self.malicious > 0 and self.attack.replace("-", "_") not in ("none", *CLIENT_SIDE)


def _to_kebab_case(name: str) -> str:
    return name.replace("_", "-")
