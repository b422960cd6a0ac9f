"""Draw tasks by a seed. Each scenario restricts a few axes, so that every draw covers the sensible pairs."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from random import Random
from typing import Any

from byzflow.errors import SpecError

IID, ONE_CLASS = 1000.0, 0.0  # values of `alpha`
MIN_ORDINARY_ALPHA = 0.3
MAX_TASKS = 10_000
SHIFTED, PALE, OWN_HEAD = "shifted images", "pale, shifted images", "own head"  # values of `difference`
OWN_CLASSES = "own classes"  # one more
SELECTIONS = ("all", "quick", "server", "gossip", "special", "literature", "backdoors")
BACKDOOR_SEEDS = 3
FIRST_BACKDOOR_TASK = 2 * MAX_TASKS
CLASSES = {"digits": 10, "clusters": 10, "mnist": 10, "small mnist": 10, "cancer": 2, "texts": 4, "rare positives": 2}
CLASSES |= {"weak signal": 2, "bags of words": 4}
"""By data set. The others are regressions."""
Axes = dict[str, Any]
"""Values by the name of a field of `Task`. One value is drawn from each list."""


@dataclass(frozen=True)
class Task:
    """The settings of one federated training."""

    seed: int
    index: int
    scenario: str
    data: str
    model: str
    optimizer: str
    """Of the clients, which create it anew in each round: "SGD", "momentum" or "Adam"."""
    lr: float
    clients: int
    f: int
    """The number of faulty clients in a round, and the f of the aggregator."""
    alpha: float
    """The Dirichlet concentration of each class, or of each decile of a regression's target."""
    rounds: int
    steps: int
    batch_size: int = 16
    hidden: tuple[int, ...] = ()
    is_raw: bool = False
    """Whether the data keep their units."""
    has_rare_classes: bool = False
    is_unequal: bool = False
    """Whether the clients differ in size, and larger ones take more steps."""
    is_converged: bool = False
    """Whether the first model is already trained on the pooled data."""
    has_full_batches: bool = False
    """Whether a client's data are one batch, so that its updates have no sampling noise."""
    head_factor: float = 1.0
    """On the learning rate of the last layer."""
    server_lr: float = 0.0
    """Of FedAdam, or of FedAvgM. With 0, the server adds the aggregate."""
    top_k: float = 0.0
    """The share of the coordinates that a client sends, with error feedback; 0 for dense updates."""
    sampled: int = 0
    """The number of clients in a round; 0 for all."""
    dropout: float = 0.0
    """The probability that an honest client misses a round."""
    topology: str = ""
    """The graph of gossip; empty with a server."""
    server_momentum: float = 0.0
    """Of FedAvgM, whose learning rate is `server_lr`."""
    difference: str = ""
    """What sets the unusual sites apart: SHIFTED, PALE, OWN_HEAD or OWN_CLASSES. They are honest, and come last."""
    join_round: int = 0
    """The first round of the unusual sites."""
    is_pretrained: bool = False
    """Whether the first model is already trained, on samples that no client has."""
    has_skewed_validation: bool = False
    """Whether the server's validation data have the class shares of one client."""
    client_momentum: float = 0.0
    """The decay of the moving average of its updates that a client keeps between rounds, and sends."""
    total_faulty: int = 0
    """The number of faulty clients if rounds are sampled freely, and so have any number of them; otherwise 0."""
    num_unusual: int = 1
    """The number of sites with other inputs or classes."""
    validates_unusual: bool = False
    """Whether the server's validation data have their share of samples like those of the unusual sites."""

    @property
    def name(self) -> str:
        return f"{self.seed}/{self.index}"

    @property
    def classes(self) -> int:
        """The number of classes; 0 for a regression."""
        return CLASSES.get(self.data, 0)

    @property
    def is_from_literature(self) -> bool:
        return self.scenario in LITERATURE_SCENARIOS or self.scenario in LITERATURE_GOSSIP

    @property
    def trigger(self) -> str:
        """That of its backdoor: "patch", "blend" or "word"; "" without one."""
        return str(BACKDOOR_SCENARIOS.get(self.scenario, {}).get("trigger", ""))

    @property
    def unusual_sites(self) -> range:
        """The clients with other inputs or classes, or the f clients that train a head of their own."""
        if not self.difference:
            return range(0)
        count = self.f if self.difference == OWN_HEAD else self.num_unusual
        return range(self.clients - count, self.clients)

    @property
    def group(self) -> str:
        """The table that reports the task. Kinds whose weakness an average would hide stand apart."""
        if self.scenario in BACKDOOR_SCENARIOS:
            return "backdoors"
        if self.scenario in LIMIT_SCENARIOS:
            return "server, a large sampled minority or a weak signal"
        if self.is_from_literature:
            return "gossip, one step a round" if self.topology else "server, the literature's settings"
        if self.difference:
            return "server, unusual honest sites"
        if self.scenario in VALIDATION_SCENARIOS:
            return "server, hard to validate"
        if self.topology:
            return "gossip on a ring" if self.topology == "ring" else "gossip"
        return "server" if self.alpha >= MIN_ORDINARY_ALPHA else "server, extremely non-IID"

    def describe(self) -> str:
        clients = f"{self.sampled} of {self.clients}" if self.sampled else self.clients
        skew = {IID: "IID", ONE_CLASS: "own classes"}.get(self.alpha, f"alpha {self.alpha:g}")
        if self.data in ("ratings", "loads"):
            skew = "own data"
        parts = [self.model, self.data, skew, self.optimizer, f"{clients} clients", f"f = {self.f}"]
        options = {
            "raw": self.is_raw,
            "rare classes": self.has_rare_classes,
            "unequal": self.is_unequal,
            "converged": self.is_converged,
            "fine-tuning": self.is_pretrained,
            "one site's validation data": self.has_skewed_validation,
            f"head x {self.head_factor:g}": self.head_factor != 1,
            "FedAvgM" if self.server_momentum else "FedAdam": self.server_lr,
            f"{len(self.unusual_sites)} with {self.difference}": self.difference,
            f"from round {self.join_round + 1}": self.join_round,
            f"top {self.top_k:.0%}": self.top_k,
            "dropouts": self.dropout,
            "client momentum": self.client_momentum,
            f"{self.total_faulty} faulty in all": self.total_faulty,
            self.topology: self.topology,
        }
        parts += [text for text, value in options.items() if value]
        return ", ".join([*parts, f"{self.rounds} rounds"])


DEFAULT_AXES: Axes = {
    "data": ["digits", "digits", "clusters"],
    "model": "MLP",
    "hidden": [(32,), (64,), (48, 24)],
    "optimizer": ["SGD", "momentum", "Adam", "Adam"],
    "clients": [5, 5, 6, 7, 10],
    "alpha": [IID, 2.0, 1.0, 0.5, 0.3],
    "rounds": [24, 30],
    "steps": [3, 4, 5],
    "is_unequal": [False, False, False, True],
    "dropout": [0.0, 0.0, 0.0, 0.0, 0.1],
}
LEARNING_RATES = {"SGD": 0.25, "momentum": 0.1, "Adam": 0.005}
LR_FACTORS = [0.7, 1.0, 1.4]

ADAM: Axes = {"optimizer": "Adam"}
SGD: Axes = {"optimizer": ["SGD", "momentum"]}
MILD: Axes = {"alpha": [IID, 5.0, 2.0]}
LINEAR: Axes = {"model": "linear", "hidden": ()}
CNN: Axes = {"model": "CNN", "data": "small mnist", "hidden": (32,), "rounds": 20, "steps": 3}
WIDE: Axes = ADAM | {"hidden": [(160, 64), (128, 96)], "lr": 0.0015, "rounds": 20, "clients": [5, 6]}
HEAD: Axes = {"head_factor": [10, 30, 50], "lr": 0.0007}
FEDADAM: Axes = SGD | {"server_lr": [0.01, 0.02], "lr": 0.05}
FEDAVGM: Axes = ADAM | {"server_lr": 0.7, "server_momentum": 0.9, "lr": 0.001, "steps": 10}
REGRESSION: Axes = ADAM | MILD | {"data": "friedman", "hidden": (64, 32), "rounds": 20}
FULL_BATCHES: Axes = {"has_full_batches": True, "batch_size": 200, "alpha": IID, "is_unequal": False}
COSTLY: Axes = ADAM | MILD | {"clients": 5, "steps": 2, "is_unequal": False}
TEXTS: Axes = COSTLY | {"data": "texts", "hidden": (), "batch_size": 8, "rounds": 14}
GOSSIP: Axes = {"topology": ["k_regular:4", "random_regular:4"], "clients": [6, 8], "f": 1, "rounds": 24}

QUICK_SCENARIOS: dict[str, Axes] = {
    "SGD": SGD,
    "Adam": ADAM,
    "raw table": ADAM | MILD | {"data": "cancer", "is_raw": True, "hidden": (64, 32), "lr": 0.001, "steps": 6},
    "raw regression": REGRESSION | {"is_raw": True, "lr": 0.01, "steps": 8},
    "fast head": WIDE | MILD | HEAD | {"data": "clusters"},
    "FedAdam": FEDADAM,
    "top-k": WIDE | MILD | {"data": "digits", "top_k": [0.05, 0.1]},
    "converged": {"is_converged": True},
    "sampled": {"clients": [20, 30], "sampled": 10, "is_unequal": True},
    "skewed SGD": SGD | {"alpha": [0.05, 0.1], "rounds": 40},
    "gossip SGD": GOSSIP | SGD,
    "gossip Adam": GOSSIP | ADAM,
}
"""They need no other package than scikit-learn."""
SCENARIOS: dict[str, Axes] = QUICK_SCENARIOS | {
    "linear": LINEAR | {"data": "clusters"},
    "three clients": MILD | {"clients": 3, "dropout": 0.0},
    "many faulty": {"clients": [10, 11], "f": 3},
    "100 clients": LINEAR | {"data": "clusters", "clients": 100, "sampled": 20},
    "dropouts": {"clients": [10, 15], "dropout": [0.2, 0.3]},
    "rare classes": {"data": "clusters", "has_rare_classes": True},
    "raw pixels": ADAM | {"data": "digits", "is_raw": True, "hidden": (32, 16)},
    "regression": REGRESSION | SGD | {"lr": 0.03, "alpha": [2.0, 0.5]},
    "converged regression": REGRESSION | LINEAR | SGD | FULL_BATCHES | {"lr": 0.05, "is_converged": True},
    "forecast": REGRESSION | {"data": "loads", "alpha": IID, "clients": 10, "rounds": 40, "lr": 0.002},
    "skewed Adam": ADAM | {"alpha": [0.05, 0.1, 0.2]},
    "own classes": {"alpha": ONE_CLASS, "clients": 10, "steps": 2, "rounds": 40, "optimizer": "SGD"},
    "long": {"rounds": 300, "steps": 2, "clients": 5, "hidden": (32,)},
    "embedding": COSTLY
    | {"data": "ratings", "model": "embedding", "hidden": (), "clients": [8, 10], "alpha": IID}
    | {"lr": 0.04, "steps": 4, "batch_size": 256, "rounds": 20},
    "CNN": CNN,
    "CNN with FedAdam": CNN | FEDADAM,
    "large fast head": COSTLY | HEAD | {"data": "mnist", "hidden": (200, 64), "rounds": 14, "steps": 3},
    "large": COSTLY | {"data": "mnist", "hidden": (1200, 900), "lr": 0.0007, "rounds": 8, "clients": 4},
    "transformer": TEXTS | {"model": "BERT", "lr": 0.0004, "head_factor": [10, 30]},
    "LoRA": TEXTS | {"model": "LoRA", "lr": 0.01},
    "gossip complete": GOSSIP | {"topology": "complete", "clients": [7, 8], "f": 2},
    "gossip clusters": GOSSIP | {"topology": "clusters(sizes=5+5, links=2)", "clients": 10},
    "gossip changing": GOSSIP | {"topology": "random_regular_each:4", "clients": 8, "dropout": 0.1},
    "gossip skewed": GOSSIP | SGD | {"alpha": [0.1, 0.2]},
    "gossip regression": GOSSIP | REGRESSION,
    "gossip fast head": GOSSIP | WIDE | HEAD | MILD | {"clients": 6},
    "gossip CNN": GOSSIP | CNN,
    "gossip ring": GOSSIP | {"topology": "ring", "dropout": 0.0},
}
"""A task's name depends on their order and their number, so both are fixed."""
SITES: Axes = MILD | {"data": "digits", "hidden": (32,), "clients": [6, 7], "is_unequal": False, "dropout": 0.0}
VALIDATION_SCENARIOS: dict[str, Axes] = {
    "past convergence": SITES | {"alpha": IID, "clients": [6, 10], "rounds": 100, "steps": 8},
    "fine-tuning": SITES | {"alpha": IID, "clients": [6, 10], "rounds": 40, "is_pretrained": True},
    "skewed validation": SITES | {"alpha": 0.5, "rounds": 40, "has_skewed_validation": True},
}
"""In these, some healthy clients raise the validation loss in most rounds."""
SPECIAL_SCENARIOS: dict[str, Axes] = {
    "other inputs": SITES | {"difference": SHIFTED, "optimizer": "SGD", "alpha": IID, "rounds": 50, "steps": 5},
    "new site": SITES | {"difference": PALE, "optimizer": "momentum", "rounds": 50, "steps": 5, "join_round": 30},
    "own head": SITES | {"difference": OWN_HEAD, "clients": 10, "rounds": 50, "steps": 5},
    "server momentum": SITES | FEDAVGM | {"data": "clusters", "clients": 10, "alpha": [IID, 5.0], "rounds": 50},
    **VALIDATION_SCENARIOS,
}
"""Their indices begin at MAX_TASKS."""
PLAIN_SGD: Axes = SITES | {"optimizer": "SGD", "alpha": IID, "batch_size": 32}
ONE_GRADIENT: Axes = PLAIN_SGD | {"steps": 1, "hidden": (24,), "alpha": 0.5}
HONEST_GROUP: Axes = PLAIN_SGD | {"clients": 10, "num_unusual": 3, "validates_unusual": True, "rounds": 40, "steps": 4}
LITERATURE_SCENARIOS: dict[str, Axes] = {
    "client momentum": ONE_GRADIENT | {"clients": 20, "client_momentum": 0.9, "lr": 1.4, "rounds": 60},
    "free sampling": ONE_GRADIENT
    | {"data": "clusters", "clients": 100, "sampled": 10, "total_faulty": 20, "f": 4}
    | {"lr": 0.35, "rounds": 200, "batch_size": 12},
    "rare positives": PLAIN_SGD
    | {"data": "rare positives", "clients": 3, "hidden": (16,), "rounds": 20, "steps": 8, "batch_size": 128},
    "group with other inputs": HONEST_GROUP | {"difference": SHIFTED},
    "group with own classes": HONEST_GROUP | {"difference": OWN_CLASSES},
}
"""Their indices follow those of SPECIAL_SCENARIOS."""
LITERATURE_GOSSIP: dict[str, Axes] = {
    "gossip one step": ONE_GRADIENT | {"topology": "complete", "clients": 8, "f": 2, "lr": 0.8, "rounds": 60},
}
LIMIT_SCENARIOS: dict[str, Axes] = {
    "large minority": PLAIN_SGD | {"clients": 10, "sampled": 5, "total_faulty": 4, "f": 2, "alpha": 2.0, "rounds": 30},
    "weak signal": PLAIN_SGD | LINEAR | {"data": "weak signal", "clients": 5, "rounds": 20, "batch_size": 256},
}
NUMBERED_SCENARIOS = SPECIAL_SCENARIOS | LITERATURE_SCENARIOS | LITERATURE_GOSSIP | LIMIT_SCENARIOS
"""In the order of their indices. Add further scenarios at the end."""
BACKDOOR_SITES: Axes = SITES | {"clients": 10, "alpha": 1.0, "rounds": 24, "steps": 5}
BACKDOOR_KINDS: dict[str, Axes] = {
    "MLP, patch": {"trigger": "patch"},
    "MLP, blended pattern": {"trigger": "blend"},
    "CNN, patch": CNN | {"trigger": "patch"},
    "CNN, blended pattern": CNN | {"trigger": "blend"},
    "text, trigger word": {"data": "bags of words", "trigger": "word"},
    "MLP, other inputs": {"difference": SHIFTED, "validates_unusual": True},
}
BACKDOOR_SCENARIOS: dict[str, Axes] = {
    f"{kind}, {optimizer}": BACKDOOR_SITES | axes | {"optimizer": optimizer, "lr": lr}
    for kind, axes in BACKDOOR_KINDS.items()
    for optimizer, lr in [("SGD", 0.3), ("Adam", 0.01)]
}
"""Their indices begin at FIRST_BACKDOOR_TASK."""


@lru_cache(maxsize=MAX_TASKS)
def draw_task(seed: int, index: int) -> Task:
    """Return a task of a seed. After the last of SCENARIOS, the indices begin again with the first one."""
    if index < MAX_TASKS:
        scenario, axes = list(SCENARIOS.items())[index % len(SCENARIOS)]
    elif index >= FIRST_BACKDOOR_TASK:
        scenario, axes = list(BACKDOOR_SCENARIOS.items())[index - FIRST_BACKDOOR_TASK]
    else:
        scenario, axes = list(NUMBERED_SCENARIOS.items())[index - MAX_TASKS]
    random = Random(f"{seed}/{index}")
    settings = DEFAULT_AXES | axes
    settings.pop("trigger", None)
    for axis, values in settings.items():
        if isinstance(values, list):
            settings[axis] = random.choice(values)
    settings["lr"] = settings.get("lr", LEARNING_RATES[settings["optimizer"]]) * random.choice(LR_FACTORS)
    settings.setdefault("f", max(1, (settings.get("sampled") or settings["clients"]) // 5))
    return Task(seed, index, scenario, **settings)


def find_task(name: str) -> Task:
    """Return the task with this `Task.name`."""
    seed, _, index = name.partition("/")
    return draw_task(int(seed), int(index))


def draw_tasks(selection: str, seed: int) -> list[Task]:
    """Return the tasks of one of SELECTIONS, or the first so many. Raises SpecError for another selection."""
    special_indices = range(MAX_TASKS, MAX_TASKS + len(SPECIAL_SCENARIOS))
    literature_indices = range(special_indices.stop, special_indices.stop + len(LITERATURE_SCENARIOS))
    indices: Sequence[int]
    if selection == "backdoors":
        indices = range(FIRST_BACKDOOR_TASK, FIRST_BACKDOOR_TASK + len(BACKDOOR_SCENARIOS))
        return [draw_task(seed + offset, index) for index in indices for offset in range(BACKDOOR_SEEDS)]
    if selection == "quick":
        indices = range(len(QUICK_SCENARIOS))
    elif selection == "special":
        indices = special_indices
    elif selection == "literature":
        indices = literature_indices
    elif selection in SELECTIONS:
        indices = [*range(len(SCENARIOS)), *range(MAX_TASKS, MAX_TASKS + len(NUMBERED_SCENARIOS))]
    elif selection.isdecimal() and 1 <= float(selection) <= MAX_TASKS:
        indices = range(int(selection))
    else:
        raise SpecError(f"--tasks must be {', '.join(SELECTIONS)} or a number from 1 to {MAX_TASKS}, got {selection!r}")
    tasks = [draw_task(seed, index) for index in indices]
    if selection in ("server", "gossip"):
        return [task for task in tasks if task.group.startswith(selection)]
    return tasks
