"""The keys of a file with their ranges and defaults, and overrides."""

from __future__ import annotations

import tomllib
import warnings
from collections.abc import Callable, Iterable, Mapping
from difflib import get_close_matches
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from byzflow.config.deprecated import OLD_KEYS, set_old_defaults, translate_old_keys
from byzflow.config.foreign_formats import translate_foreign_format
from byzflow.config.typed_file import DEEPEST, LONG_KEY, fields_of, read, typed
from byzflow.errors import SpecError, did_you_mean

DATA_SETS = ("digits", "synthetic", "mnist1d", "mnist", "fashion_mnist", "cifar10")
"""The names of data sets, which no file or folder can have."""
REGRESSION_LR = 0.01
"""The default step size of a regression. The squared error has unbounded gradients, and often diverges with 0.1."""


class Section(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One table of the file."""


def _plainly(section: Section, key: str, names: tuple[str, ...]) -> None:
    """Write one of these names in lower case. Other texts stay as they are: ids of stored runs hold them."""
    if (plain := getattr(section, key).lower()) in names:
        msgspec.structs.force_setattr(section, key, plain)


class FederationSection(Section, frozen=True):
    """Which nodes hear which, and how the rounds go."""

    name: Annotated[str, Meta(description="of the run; processes of another one are refused")] = "byzflow"
    schema: Annotated[str, Meta(description="star, ring, mesh, k_regular, cluster, custom, or a registered one")] = ""
    topology: Annotated[str, Meta(description="star, cluster, a graph such as k_regular:4, or a file of edges")] = ""
    rounds: Annotated[int, Meta(ge=1, le=1_000_000, description="rounds")] = 50
    seed: Annotated[int, Meta(ge=0, le=2**63 - 1, description="of data, models, batches and sampling")] = 0
    fraction: Annotated[float, Meta(gt=0, le=1, description="share of the nodes sampled for a round")] = 1.0
    quorum: Annotated[int, Meta(ge=1, description="vectors that a round needs; all but f unless said")] | None = None
    deadline: Annotated[float, Meta(gt=0, description="seconds that a round waits for late nodes")] | None = None
    patience: Annotated[float, Meta(gt=0, description="seconds without a quorum after which the run ends")] = 60.0
    lockstep: Annotated[bool, Meta(description="run equal steps of many gossiping nodes as one operation")] = False
    churn: Annotated[float, Meta(ge=0, lt=1, description="chance that an honest peer is away in a round")] = 0.0
    loss: Annotated[float, Meta(ge=0, lt=1, description="chance that a message of an honest peer is lost")] = 0.0
    cuts: Annotated[float, Meta(ge=0, lt=1, description="chance that the network is cut in two for 5 rounds")] = 0.0
    latency: Annotated[float, Meta(ge=0, description="virtual seconds that a message takes; a step takes 1")] = 0.0
    bandwidth: Annotated[float, Meta(ge=0, description="models that a peer sends in a virtual second; 0: any")] = 0.0
    stragglers: Annotated[float, Meta(ge=0, lt=1, description="chance that a step takes 10 virtual seconds")] = 0.0
    staleness: Annotated[int, Meta(ge=0, description="rounds for which a model counts; 0: peers wait")] = 0
    exchange: Annotated[
        Literal["gradients", "updates", ""],
        Meta(description="gradients, or updates of several steps, for a star; updates under attack unless said"),
    ] = ""
    bits: Annotated[Literal[16], Meta(description="16 halves the traffic of a star")] | None = None
    program: Annotated[str, Meta(description="module:function, a program of your own for all nodes")] | None = None
    min_nodes: Annotated[int, Meta(ge=1, description="below so many live training nodes the run stops")] = 1
    checkpoint: Annotated[str, Meta(description="a folder for the whole state, relative to this file")] | None = None
    checkpoint_every: Annotated[int, Meta(ge=1, description="rounds between two checkpoints")] = 1
    resume: Annotated[bool, Meta(description="go on from the checkpoint if there is one, as --resume does")] = False
    ledger: Annotated[str, Meta(description="a folder that records every aggregation")] | None = None

    def __post_init__(self) -> None:
        _plainly(self, "topology", ("star", "cluster"))


class ClustersSection(Section, frozen=True):
    """Groups, for the topology cluster; see `byzflow.federation.clusters.Clusters`."""

    count: Annotated[int, Meta(ge=1, description="number; the root of half the nodes unless said")] | None = None
    period: Annotated[int, Meta(ge=1, description="rounds between two mixings of the clusters' heads")] = 5
    every: Annotated[int, Meta(ge=0, description="rounds between groupings by similarity; 0 keeps the groups")] = 0
    between: Annotated[str, Meta(description="the aggregator of the heads' models")] = "median"


class AddressSection(Section, frozen=True):
    """Where the other processes reach a node, for `byzflow node`."""

    host: Annotated[str, Meta(description="its address, as the others dial it")] | None = None
    port: Annotated[int, Meta(ge=1, le=65535, description="its TCP port; of the server 9000 unless said")] | None = None
    bind_host: Annotated[str, Meta(description="the address that it binds")] = "0.0.0.0"
    name: Annotated[str, Meta(description="its name in the trusted/ folders; server, or node-3, unless said")] = ""
    keys: Annotated[str, Meta(description="its folder of keys, relative to this file")] | None = None


class NodesSection(Section, frozen=True):
    """The nodes that take part."""

    count: Annotated[int, Meta(ge=2, le=10_000, description="nodes, Byzantine ones included")] = 10
    honest: Annotated[int, Meta(ge=1, le=10_000, description="honest nodes, if count is not given")] | None = None
    byzantine: Annotated[
        Annotated[int, Meta(ge=0)] | tuple[Annotated[int, Meta(ge=0)], ...],
        Meta(description="number of Byzantine nodes, which are the last ones; or their ids"),
    ] = 0
    roles: Annotated[
        str | dict[int, str],
        Meta(description="train, eval, test or several joined by '-', of all nodes, or by id"),
    ] = "train-eval"
    backend: Annotated[str, Meta(description="place: inline, thread:, process: or ray:")] = "inline"
    workers: Annotated[int, Meta(ge=1, description="that the nodes share; one each unless said")] | None = None
    max_restarts: Annotated[int, Meta(ge=0, description="how often a node is made again when its worker dies")] = 3
    addresses: Annotated[
        dict[int, AddressSection],
        Meta(description="by id: host, port, bind_host, name and keys of nodes that are processes"),
    ] = msgspec.field(default_factory=dict)
    sizes: (
        Annotated[
            tuple[float, ...] | dict[int, float] | Literal["samples"],
            Meta(description="Declared numbers of samples: a list, by id, or samples. Default: all nodes count alike."),
        ]
        | None
    ) = None

    def __post_init__(self) -> None:
        if self.honest is not None:
            byzantine = self.byzantine if isinstance(self.byzantine, int) else len(set(self.byzantine))
            msgspec.structs.force_setattr(self, "count", self.honest + byzantine)


class DataSection(Section, frozen=True):
    """The data, and how the nodes share it."""

    name: Annotated[str, Meta(description=f"{', '.join(DATA_SETS)}, module:attr, or a file or folder of your own")] = (
        "digits"
    )
    label: (
        Annotated[str | int, Meta(description="The column of a table to predict. Default: one named like label or y.")]
        | None
    ) = None
    task: (
        Annotated[
            Literal["classification", "regression"],
            Meta(description="Whether the label is a class or a number to predict. Default: a class."),
        ]
        | None
    ) = None
    header: Annotated[bool, Meta(description="Whether a table's first row has names. Default: guessed.")] | None = None
    exclude: Annotated[tuple[str | int, ...], Meta(description="Columns to leave out. Default: none.")] | None = None
    missing: (
        Annotated[tuple[str | int | float, ...], Meta(description="More cells that mean no value. Default: none.")]
        | None
    ) = None
    decimal: Annotated[Literal[".", ","], Meta(description="A table's decimal mark. Default: guessed.")] | None = None
    description: (
        Annotated[str, Meta(description="A file that `byzflow describe` wrote. Default: found from the data.")] | None
    ) = None
    reader: (
        Annotated[Literal["legacy"], Meta(description="Read files as byzflow 0.1 did. Default: today's reader.")] | None
    ) = None
    root: Annotated[str, Meta(description="the folder of mnist, fashion_mnist and cifar10")] = "./data"
    partition: Annotated[
        str, Meta(description="iid, gamma, dirichlet, label_skew, quantity_skew, own, or column:NAME of a file")
    ] = "iid"
    gamma: Annotated[float, Meta(ge=0, le=1, description="of gamma: share that is not sorted by label")] | None = None
    alpha: Annotated[float, Meta(gt=0, description="of dirichlet and quantity_skew; 0.5 unless said")] | None = None
    share: Annotated[float, Meta(gt=0, le=1, description="of label_skew: of the one preferred label")] | None = None
    per_node: Annotated[int, Meta(ge=1, description="of label_skew: labels that a node sees")] | None = None
    shards: Annotated[
        dict[int, int], Meta(description="by id: which part of the partition a node has; its own place unless said")
    ] = msgspec.field(default_factory=dict)
    validation: Annotated[float, Meta(gt=0, lt=1, description="share of training data to tune settings")] | None = None
    server_share: Annotated[float, Meta(gt=0, lt=1, description="share of the server, as for fltrust")] | None = None
    own_test: Annotated[float, Meta(gt=0, lt=1, description="share of a node's samples that test it")] | None = None
    test_share: (
        Annotated[float, Meta(ge=0, le=1, description="Share of digits or of a file that tests. Default: 0.25.")] | None
    ) = None
    train: Annotated[int, Meta(ge=1, description="of synthetic: samples to learn from; 2000 unless said")] | None = None
    test: Annotated[int, Meta(ge=1, description="of synthetic: samples to test on; 500 unless said")] | None = None
    features: Annotated[int, Meta(ge=1, description="of synthetic; 32 unless said")] | None = None
    classes: Annotated[int, Meta(ge=1, description="of synthetic, 10; of module:attr, those in the data")] | None = None
    spread: Annotated[float, Meta(gt=0, description="of synthetic: spread of classes; 0.55 unless said")] | None = None

    def __post_init__(self) -> None:
        _plainly(self, "partition", ("own",))
        if isinstance(self.label, int):  # a table without names has the columns 1, 2 and so on
            msgspec.structs.force_setattr(self, "label", str(self.label))


class ModelSection(Section, frozen=True):
    """The model."""

    name: Annotated[str, Meta(description="softmax, mlp, cnn, or module:attr, called without arguments")] = "mlp"
    file: (
        Annotated[str, Meta(description="a .safetensors file for the trained model, relative to this file")] | None
    ) = None
    keep: (
        Annotated[
            Literal["last", "best"],
            Meta(description="The round that the file keeps: the last, or the best by metrics.score. Default: last."),
        ]
        | None
    ) = None

    def __post_init__(self) -> None:
        _plainly(self, "name", ("softmax", "mlp", "cnn"))


class TrainingSection(Section, frozen=True):
    """How a node learns."""

    lr: Annotated[float, Meta(gt=0, description="Step size. Default: 0.1, or 0.01 in a regression.")] = 0.1
    momentum: Annotated[float, Meta(ge=0, lt=1, description="of steps; 0.9, or 0 with worker_momentum")] | None = None
    worker_momentum: Annotated[
        float, Meta(ge=0, lt=1, description="nodes send running means of gradients: less noise hides attacks")
    ] = 0.0
    weight_decay: Annotated[float, Meta(ge=0, description="of each node's steps")] = 0.0
    milestones: Annotated[
        tuple[Annotated[int, Meta(ge=1)], ...], Meta(description="rounds after which lr is multiplied by lr_decay")
    ] = ()
    lr_decay: Annotated[float, Meta(gt=0, le=1, description="of milestones; 0.5 unless said")] | None = None
    batch_size: Annotated[int, Meta(ge=1, description="samples")] = 32
    local_steps: Annotated[int, Meta(ge=1, description="steps in a round; 1 unless said, 5 in an update")] | None = None
    local_epochs: Annotated[int, Meta(ge=1, description="the same, as passes over the node's data")] | None = None
    prox_mu: Annotated[float, Meta(ge=0, description="FedProx: pulls local steps towards the round's start")] = 0.0
    server_lr: Annotated[float, Meta(gt=0, description="of the step that all take with an aggregated update")] = 1.0
    server_momentum: Annotated[float, Meta(ge=0, lt=1, description="of the same step")] = 0.0
    class_weights: (
        Annotated[
            Literal["none", "balanced"] | dict[str, Annotated[float, Meta(gt=0, le=1e6)]],
            Meta(description="Weights of the classes in the loss: none, balanced, or a table. Default: none."),
        ]
        | None
    ) = None

    def __post_init__(self) -> None:
        if self.class_weights == "none":  # a sweep needs a word for the default
            msgspec.structs.force_setattr(self, "class_weights", None)


class AggregationSection(Section, frozen=True):
    """The aggregator."""

    aggregator: Annotated[str, Meta(description="such as median; unless said arc | caf, in graphs ios")] | None = None
    f: Annotated[int, Meta(ge=0, description="Byzantine nodes to withstand; all that one hears")] | None = None
    sample_weights: Annotated[
        bool, Meta(description="whether nodes count by their samples, twice the median at most, in rules such as mean")
    ] = False


class AttackSection(Section, frozen=True):
    """The attack of the Byzantine nodes."""

    name: Annotated[
        str | dict[int, str],
        Meta(description="an attack, such as alie(z=1.5), label_flip or none; or one each, by id"),
    ] = "sign_flip"
    knowledge: Annotated[
        Literal["omniscient", "own"],
        Meta(description="omniscient: all honest vectors; own: their own data"),
    ] = "omniscient"
    misconduct: Annotated[
        str, Meta(description="equivocate, selective_silence, replay, flood or delay: an attack on the protocol")
    ] = ""


class MetricsSection(Section, frozen=True):
    """Measurements, and where they go."""

    file: Annotated[str, Meta(description="a .csv or .jsonl file, one line a round")] | None = None
    monitors: Annotated[
        tuple[str, ...], Meta(description="where people watch: prometheus:PORT, tensorboard:FOLDER or mlflow:URI")
    ] = ()
    every: Annotated[int, Meta(ge=1, description="rounds between evaluations; the last one counts always")] = 1
    audit: Annotated[bool, Meta(description="find how much each node moved the model; false saves time")] = True
    digests: Annotated[bool, Meta(description="whether a star compares the nodes' models in each round")] = False
    score: (
        Annotated[
            Literal["accuracy", "balanced_accuracy", "auc", "r2"],
            Meta(
                description="The metric by which sweeps compare and choose. Default: accuracy, or r2 in a regression."
            ),
        ]
        | None
    ) = None
    sites: Annotated[
        bool, Meta(description="Whether each site with test data of its own reports its metrics. Default: true.")
    ] = True


class Config(Section, frozen=True):
    """The whole file."""

    federation: FederationSection = FederationSection()
    server: AddressSection = AddressSection()
    clusters: ClustersSection = ClustersSection()
    nodes: NodesSection = NodesSection()
    data: DataSection = DataSection()
    model: ModelSection = ModelSection()
    training: TrainingSection = TrainingSection()
    aggregation: AggregationSection = AggregationSection()
    attack: AttackSection = AttackSection()
    metrics: MetricsSection = MetricsSection()

    def as_dict(self) -> dict[str, Any]:
        """Return the settings as plain data."""
        plain: dict[str, Any] = msgspec.to_builtins(self)
        return plain


PATHS = ("federation.checkpoint", "federation.ledger", "server.keys", "model.file", "data.description")
"""Keys that are folders or files.

A path in a file is relative to the file, one on the command line to the working folder. This holds for files of graphs
and data, too.
"""
BY_ID = ("nodes.roles.", "nodes.sizes.", "nodes.addresses.", "attack.name.", "data.shards.", "training.class_weights.")
"""Keys that hold a value for each node or class."""
MAX_KEY_LENGTH = 200
Note = Callable[[str], None]
"""Called with a message for each key that has no effect."""


def load(path: str | Path, overrides: Iterable[str] = (), note: Note = warnings.warn) -> Config:
    """Return the configuration in a file, with `key=value` overrides such as "nodes.byzantine=2".

    Raises SpecError with the file, the key, its bound and its value.
    """
    data = plain(path, overrides, note)
    if "sweep" in data:
        raise SpecError(f"{path} describes many runs: start them by `byzflow sweep {path}`")
    return checked(data, str(path))


def checked(data: Mapping[str, Any], source: str) -> Config:
    """Return plain data as a configuration. Raises SpecError as `load`."""
    nodes = data.get("nodes")
    if isinstance(nodes, Mapping) and {"count", "honest"} <= nodes.keys():
        raise SpecError(f"{source}: nodes.count: honest and byzantine say it: leave one of them out")
    config = typed(data, Config, source)
    if config.data.task == "regression" and "lr" not in data.get("training", {}):
        return msgspec.structs.replace(config, training=msgspec.structs.replace(config.training, lr=REGRESSION_LR))
    return config


def plain(path: str | Path, overrides: Iterable[str] = (), note: Note = warnings.warn) -> dict[str, Any]:
    """Return the data of a file and its overrides, before any check. Files of Red, ByzFL and ByzPy are translated."""
    given = {key: {} if value is None and key in fields_of(Config) else value for key, value in read(path).items()}
    data, old = translate_old_keys(given, str(path), note)
    data = translate_foreign_format(data, path, {*fields_of(Config), "sweep"}, note)
    for key, value in flat(data):
        if key in (*PATHS, "data.root", "metrics.file") and isinstance(value, str) and not value.isprintable():
            raise SpecError(f"{path}: {key}: {value!r} is no path: write a path of Windows in 'single quotes'")
        if (place := located(path, key, value)) != value:
            _put(data, key, place)
    for override in overrides:
        key, equals, value = override.partition("=")
        if not equals:
            raise SpecError(f"--set {override}: write key=value, such as nodes.byzantine=2")
        key = OLD_KEYS.get(key.strip(), key.strip())
        put(data, key, value_of(key, value.strip()), "--set")
    if old:
        set_old_defaults(data)
    return data


def put(data: dict[str, Any], key: str, value: Any, source: str) -> None:
    """Set a dotted key in place. Raises SpecError with a suggestion for an unknown key."""
    known = _known()
    if len(key) > MAX_KEY_LENGTH:
        raise SpecError(f"{source} {key[:40]}...: a key has at most {MAX_KEY_LENGTH} characters, got {len(key)}")
    if key not in known and not key.startswith(BY_ID):
        near = [each for each in known if get_close_matches(key, [each.partition(".")[2]], cutoff=0.7)]
        meant = f"did you mean {' or '.join(near)}?" if near else did_you_mean(key, known)
        raise SpecError(f"{source} {key}: unknown key; {meant}")
    _put(data, key, value, source)


@cache
def _known() -> dict[str, None]:
    """All dotted keys, in order."""
    sections = fields_of(Config).items()
    return dict.fromkeys(f"{section}.{name}" for section, field in sections for name in fields_of(field.type))


def _put(data: dict[str, Any], key: str, value: Any, source: str = "") -> None:
    *tables, last = key.split(".")
    for table in tables:
        data = data.setdefault(table, {})
        if not isinstance(data, dict):
            raise SpecError(f"{source} {key}: {table} holds {data!r}, no table")
    data[last] = value


def value_of(key: str, text: str) -> Any:
    """Read a value as TOML does: 2, 0.5, true, [1, 2] or "a b". A key that holds text gets the text itself."""
    if LONG_KEY.search(text):
        raise SpecError(f"--set {key}: the value is nested deeper than {DEEPEST} levels")
    try:
        value = tomllib.loads(f"value = {text}")["value"] if "\n" not in text else text
    except tomllib.TOMLDecodeError:
        return text
    section, _, name = key.partition(".")
    field = fields_of(fields_of(Config)[section].type).get(name) if section in fields_of(Config) else None
    holds_text = field is not None and isinstance(field.default, str) and not isinstance(value, dict | list)
    return text if holds_text and not isinstance(value, str) else value


def located(path: str | Path, key: str, value: Any) -> Any:
    """Return a value of a file. A folder or file that it names relative to itself is found from here."""
    if not isinstance(value, str):
        return value
    graph = key == "federation.topology" and bool(Path(value).suffix) and (Path(path).parent / value).is_file()
    keys = key.startswith("nodes.addresses.") and key.endswith(".keys")
    data = key == "data.name" and value not in DATA_SETS and names_data(str(Path(path).parent / value))
    return str(Path(path).parent / value) if graph or keys or data or key in PATHS else value


def names_data(name: str) -> bool:
    """Return whether the name of a data set is a file with an ending, or a folder."""
    path = Path(name)
    return name not in DATA_SETS and (path.is_dir() or (bool(path.suffix) and path.is_file()))


WRITTEN = (
    "federation.checkpoint", "federation.checkpoint_every", "federation.ledger", "federation.resume",
    "metrics.file", "metrics.monitors", "model.file", "model.keep", "nodes.honest",
)  # fmt: skip
"""Where a run writes, and a number that nodes.count repeats."""


def changed(config: Config) -> dict[str, Any]:
    """Return the settings that differ from their defaults, as dotted keys, for a file that repeats the run."""
    defaults = dict(flat(Config().as_dict()))
    if config.data.task == "regression":
        defaults["training.lr"] = REGRESSION_LR
    found = flat(config.as_dict())
    return {key: value for key, value in found if value not in (None, defaults.get(key)) and key not in WRITTEN}


def flat(data: Mapping[str, Any], at: str = "") -> list[tuple[str, Any]]:
    """Return nested tables as dotted keys with their values."""
    found: list[tuple[str, Any]] = []
    for key, value in data.items():
        if isinstance(value, Mapping):
            found += flat(value, f"{at}{key}.")
        else:
            found.append((f"{at}{key}", value))
    return found
