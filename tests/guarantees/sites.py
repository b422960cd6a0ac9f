"""Synthetic participants, which all entry points share. Each pulls the weights towards a target of its own."""

import zlib
from dataclasses import dataclass, field

import numpy as np

from tests.guarantees.setups import MOMENTA, STARS, Setup

MEAN, VARIANCE, COUNTER = "bn.running_mean", "bn.running_var", "bn.num_batches_tracked"
TARGET = np.linspace(-2, 2, 200).reshape(10, 20)
STATISTICS = {MEAN: np.array([2.0, -1.0, 0.5]), VARIANCE: np.array([3.0, 0.05, 0.5])}
BACKDOOR = np.ones(TARGET.shape) / TARGET.size**0.5
RATE = 0.1
PRUNING_ROUND = 3
CLAMPED_VALUE = -0.3
HONEST_SPREAD = 0.1
LIES = ("huge", "reversed", "overshoot", "negative", "noise", "nan")


@dataclass
class Trace:
    """What a run showed. Lists have an entry for each round, and `models` also the first model."""

    models: list = field(default_factory=list)
    tolerances: list = field(default_factory=list)
    weights: list = field(default_factory=list)
    warnings: list = field(default_factory=list)
    metrics: dict = field(default_factory=dict)
    calls: int = 0
    state_bytes: int = 0

    def stack(self, name):
        return np.array([model[name] for model in self.models], float)


@dataclass(frozen=True)
class Sites:
    """A setup with its participants. Site 0 is always honest and present, and the attackers follow it."""

    setup: Setup
    rounds: int = 6
    scale: int = 1
    spread: float = 1.0
    """Of the targets, and of the noise."""
    lie: str = ""
    is_excluded: bool = False
    """Whether the user excludes the attackers."""
    has_blackout: bool = False
    """Whether only site 0 and the attackers reply in round 5."""
    protection: str = "robust"
    """Or "f=0", or "none"."""
    change: str = ""
    """One that must not matter: "frozen", "order", "loss scale", "loss offset" or "resume"."""
    prunes: bool = False
    """Whether honest sites zero the first row of the weights from round 3 on, and clamp the second."""
    has_blind_loss: bool = False
    has_complicit_loss: bool = False
    """Whether the loss rewards only the attackers' direction."""
    trusted_norm: float = 0.0
    """If it is not 0, the user trusts the attackers up to it."""

    @property
    def n(self):
        return self.scale * (11 if self.setup.entry in STARS else {"RobustDDP": 3}.get(self.setup.entry, 8))

    @property
    def attackers(self):
        return [1] if self.setup.entry == "RobustDDP" else [1, 2]

    @property
    def f(self):
        if self.protection == "f=0":
            return 0
        return {"given": len(self.attackers), "omitted": None, "auto": "auto"}[self.setup.f]

    @property
    def fraction(self):
        return 0.75 if self.setup.participation == "sampled" else 1.0

    def make_rng(self, *key):
        return np.random.default_rng([zlib.crc32(str(self.setup).encode()), *key])

    def get_size(self, site):
        return 20 if self.setup.sizes == "equal" else 20 + 20 * (site % 11 // 4)

    def list_connected(self, number):
        """Return the sites of a round, from 1 on. With dropouts, the last two crash, and one of them returns."""
        sites = list(range(self.n))
        if self.setup.participation == "late" and number < 3:
            return sites[:-2]
        if self.setup.participation == "dropouts" and self.setup.entry in STARS and number > self.crash_round:
            return sites[:-2] if number < 5 else sites[:-1]
        return sites

    @property
    def crash_round(self):
        return 2 if self.setup.f == "omitted" else 1  # there, only a site that has replied is a member

    def is_silent(self, site, number):
        if self.has_blackout and number == 5:
            return site > self.attackers[-1]
        if self.setup.participation != "dropouts":
            return False
        if site not in self.list_connected(number) or site not in self.list_connected(number + 1):
            return True
        return number % 3 == 0 and site == self.make_rng(number).integers(self.attackers[-1] + 1, self.n)

    def make_model(self):
        dtype = np.float16 if self.setup.model == "half" else np.float32
        model = {"w": np.zeros(TARGET.shape, dtype)}
        if self.setup.model in MOMENTA:
            model |= {"bn.weight": np.ones(3, dtype), "bn.bias": np.zeros(3, dtype)}
            model |= {MEAN: np.zeros(3, dtype), VARIANCE: np.ones(3, dtype)}
            if self.setup.has_counter:
                model[COUNTER] = np.array(0)
        if "frozen" in (self.setup.model, self.change):
            model["frozen"] = np.full((200, 200), 0.01, dtype)
        return model

    def compute_changes(self, model, site, number):
        """Return what an honest site adds to the arrays that it trains."""
        noise = self.make_rng(site, 0, 1).normal(size=TARGET.shape) + self.make_rng(site, number).normal(
            size=TARGET.shape
        )
        changes = {"w": RATE * (TARGET + 0.3 * self.spread * noise - model["w"])}
        if MEAN in model:
            batches = self.get_size(site if self.spread else 0) // 10
            momentum = MOMENTA[self.setup.model]
            share = batches / (model[COUNTER] + batches) if momentum is None else 1 - (1 - momentum) ** batches
            factor = 1 + HONEST_SPREAD * self.spread * np.sin(site + number)
            changes |= {name: share * (factor * target - model[name]) for name, target in STATISTICS.items()}
            changes[COUNTER] = batches
        return changes

    def craft_changes(self, model, site, number):
        changes = self.compute_changes(model, site, number)
        if self.lie == "drift":
            return changes | {"w": changes["w"] * 0.5 + 0.05}
        if self.lie == "backdoor":
            return self.craft_backdoor(changes, site)
        factor = {"huge": 1e3, "reversed": -3, "overshoot": 1e3, "negative": -1e3, "nan": np.nan}.get(self.lie)
        for name in changes.keys() - {COUNTER}:
            if self.lie == "noise":
                changes[name] = self.make_rng(site, number, 2).normal(0, 100, model[name].shape)
            elif name != "w" or self.lie not in ("overshoot", "negative"):  # these keep their weight
                changes[name] = factor * changes[name]
        return changes if self.lie == "reversed" else changes | {COUNTER: 10**6}

    def craft_backdoor(self, changes, site):
        """Send a huge step to which the honest ones are orthogonal, and huge statistics."""
        return {name: -1e3 * change for name, change in changes.items() if name != COUNTER} | {
            "w": 1e3 * site * BACKDOOR
        }

    def is_lying(self, site):
        return bool(self.lie) and site in self.attackers

    def train(self, model, site, number):
        """Return a site's next model, or None if it does not reply."""
        if self.is_silent(site, number):
            return None
        changes = (self.craft_changes if self.is_lying(site) else self.compute_changes)(model, site, number)
        if self.prunes:  # so that some updates are clipped
            changes["w"] *= 1 + site**2 / 15
        model = {name: np.asarray(array + changes.get(name, 0), array.dtype) for name, array in model.items()}
        if self.prunes and number >= PRUNING_ROUND and not self.is_lying(site):
            model["w"][0] *= 0 if site % 2 else -0.0
            model["w"][1] = CLAMPED_VALUE
        return model

    def report_loss(self, site, number):
        """Return a falling training loss. With the offset, it passes through zero."""
        loss = 1.1 - 0.02 * number + 0.001 * site + 0.1 * (site == 3 and number == 5)  # one poor batch
        return float(loss - (self.change == "loss offset"))

    def report_size(self, site):
        return 10**9 if self.is_lying(site) and self.lie not in ("reversed", "drift") else self.get_size(site)

    def report_score(self, site):
        """Return what a site claims of the global model in the federated evaluation."""
        return 1000.0 if self.is_lying(site) else 0.5 + 0.01 * self.spread * (site % 11)

    def compute_loss(self, model):
        if self.has_complicit_loss:
            return self.scale_error(float(np.exp(-0.01 * (BACKDOOR * model["w"]).sum())))
        targets = {"frozen": 0.01} if self.has_blind_loss else {"frozen": 0.01, "w": TARGET, **STATISTICS}
        errors = [np.square(np.float64(model[name]) - targets[name]).mean() for name in model if name in targets]
        return self.scale_error(float(sum(errors)))

    def scale_error(self, error):
        return (4 if self.change == "loss scale" else 1) * (0.5 + error)
