"""Loading a config file: keys, ranges, error messages, overrides, and Red's keys."""

import json
import re
import subprocess
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch

from byzflow.config import build, config, schemas
from byzflow.config.resolved import Resolved, compute_lr
from byzflow.config.typed_file import read_config_file
from byzflow.errors import SpecError
from tests.learning.dataset_files import write_random_mnist
from tests.preloaded import preloaded_python

DIGITS = 'data.name = "digits"'
RED_CONFIG = """
device: 'cpu'
federation_id: 'quickstart-federation'
federated_learning_schema: 'StarFederatedLearning'
federated_learning_topology: 'star'
client_role: 'train'
number_of_clients: 4
model_type: "cnn"
dataset_type: "fmnist"
learning_rate: 0.001
number_of_epochs: 1
train_batch_size: 32
test_batch_size: 32
federated_learning_rounds: 5
"""


def write_config(folder: Path, text: str, name: str = "run.toml") -> Path:
    path = folder / name
    path.write_text(text, encoding="utf-8")
    return path


@pytest.mark.parametrize(
    ("name", "text"), [("run.toml", ""), ("run.toml", "# later\n[data]\n"), ("run.json", "{}"), ("run.yaml", "data:")]
)
def test_a_file_without_keys_is_refused(tmp_path: Path, name: str, text: str) -> None:
    with pytest.raises(SpecError, match=f"{name} has no keys"):
        config.load(write_config(tmp_path, text, name), ["federation.rounds=2"])


def test_the_default_is_a_star_of_ten(tmp_path: Path) -> None:
    settings = config.load(write_config(tmp_path, DIGITS))
    assert (settings.nodes.count, settings.federation.rounds, settings.aggregation.aggregator) == (10, 50, None)
    assert schemas.find_schema(settings).name == "star"


def test_toml_yaml_and_json_say_the_same(tmp_path: Path) -> None:
    toml = write_config(tmp_path, "[nodes]\ncount = 4\nroles = {0 = 'eval'}\nbyzantine = [3]\n")
    yaml = write_config(tmp_path, "nodes:\n  count: 4\n  roles: {0: eval}\n  byzantine: [3]\n", "run.yaml")
    plain = {"nodes": {"count": 4, "roles": {"0": "eval"}, "byzantine": [3]}}
    as_json = write_config(tmp_path, json.dumps(plain), "run.json")
    assert config.load(toml) == config.load(yaml) == config.load(as_json)
    assert config.load(toml).nodes.roles == {0: "eval"}


def test_folders_are_relative_to_the_file_and_of_overrides_to_here(tmp_path: Path) -> None:
    path = write_config(tmp_path, "[federation]\ncheckpoint = 'a/kept'\nledger = '/abs'\n")
    settings = config.load(path).federation
    assert (settings.checkpoint, settings.ledger) == (str(tmp_path / "a" / "kept"), "/abs")
    assert config.load(path, ["federation.checkpoint=here"]).federation.checkpoint == "here"
    with pytest.raises(SpecError, match=r"federation.checkpoint:.*str, got 3"):
        config.load(write_config(tmp_path, "[federation]\ncheckpoint = 3"))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[nodes]\ncuont = 3", r"nodes.cuont: unknown.*count"),
        ("[node]\ncount = 3", r"node: unknown.*nodes"),
        ("[nodes]\ncount = 1", r"nodes.count:.*>= 2.*<= 10000, got 1"),
        ("[nodes]\ncount = '4'", r"nodes.count:.*int, got '4'"),
        ("[training]\nmomentum = 1.0", r"training.momentum:.*>= 0.*< 1, got 1.0"),
        ("[training]\nlr = nan", r"training.lr:.*> 0, got nan"),
        ("[federation]\nchurn = 2", r"federation.churn:.*>= 0.*< 1, got 2"),
        ("[nodes]\nbyzantine = [-1]", r"nodes.byzantine\[0\]:.*>= 0, got -1"),
        ("[federation]\ndeadline = 0", r"federation.deadline:.*> 0, got 0"),
        ("[federation]\nexchange = 'update'", r"federation.exchange:.*'update'.*updates"),
        ("nodes = 3", r"nodes:.*object, got 3"),
        ("[nodes]\nhonest = 5\ncount = 8", "nodes.count: set nodes.count or nodes.honest"),
        ("[data]\ngamma = 1.5", r"data.gamma:.*>= 0.*<= 1, got 1.5"),
    ],
)
def test_a_wrong_key_or_value_is_one_line_with_its_path(tmp_path: Path, text: str, message: str) -> None:
    path = write_config(tmp_path, text)
    with pytest.raises(SpecError) as caught:
        config.load(path)
    assert re.match(f"{re.escape(str(path))}: {message}", str(caught.value))
    assert "\n" not in str(caught.value)


@pytest.mark.sweep(quick=8)
@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (["aggregation.f=5"], r"aggregation: adaptive_mean\(f=5.* 11 .*got 10"),
        (["federation.topology=ring", "aggregation.f=2"], "5 senders, got 3"),
        (["federation.fraction=0.3", "aggregation.f=2"], "5 senders, got 3: add nodes"),
        (
            ["nodes.roles=train", "aggregation.aggregator=krum", "nodes.count=4", "aggregation.f=1"],
            "5 senders, got 4",
        ),
        (["aggregation.aggregator=alie"], "aggregation: .* is (an attack|not an aggregator)"),
        (["aggregation.aggregator=trimed_mean"], "aggregation: .*did you mean trimmed_mean"),
        (["attack.name=sign_flp"], "attack.name: .*did you mean sign_flip"),
        (["attack.name=dissensus", "federation.churn=0.3"], r"attack.name: .*needs gossip.*k_reg"),
        (["attack.name=krum(f=1)"], "attack.name: .*is not an attack"),
        (
            ["federation.topology=k_regular:3", "nodes.count=5", "aggregation.f=0"],
            "federation.topology: .*n [*] K even",
        ),
        (["federation.schema=ring", "federation.topology=mesh"], "federation.topology: the schema 'ring' has"),
        (["federation.schema=rign"], "federation.schema: .*did you mean ring"),
        (["federation.schema=custom", "federation.topology=star"], r"federation.topology:.*star.*centre"),
        (["clusters.count=2"], r"clusters:.*no effect.*star"),
        (["federation.topology=cluster", "clusters.count=4", "aggregation.f=1"], "3 senders, got 2"),
        (["federation.topology=cluster", "clusters.between=medan"], "clusters.between: .*did you mean"),
        (["federation.resume=true"], r"federation.resume:.*federation.checkpoint"),
        (["federation.checkpoint_every=2"], r"federation.checkpoint_every:.*folder"),
        (
            ["federation.ledger=kept", "aggregation.aggregator=momentum | median"],
            r"federation.ledger: .*remembers momentum",
        ),
        (["federation.quorum=11"], r"federation.quorum:.*at most 10"),
        (["federation.min_nodes=11"], r"federation.min_nodes:.*at most 10"),
        (["nodes.byzantine=10"], r"nodes.byzantine:.*fewer.*10 nodes"),
        (["nodes.byzantine=[12]"], "nodes.byzantine: .*ids 0 to 9"),
        (["nodes.backend=tcp://lab:7000"], r"nodes.backend:.*tcp://lab:7000.*`byzflow node`"),
        (["nodes.roles=trian"], r"nodes.roles: .*'trian' .*train"),
        (["nodes.roles=eval"], "nodes.roles: no honest node trains"),
        (["data.name=digit"], "data.name: .*did you mean digits"),
        (["data.name=mnist", "data.root=/nowhere"], "data.name: mnist: no train-images"),
        (["data.alpha=2.0"], r"data.partition:.*iid.*'alpha'"),
        (["data.gamma=0.5"], r"data.partition:.*iid.*'gamma'"),
        (["training.lr_decay=0.1"], r"training.lr_decay:.*training.milestones"),
        (
            ["training.worker_momentum=0.9", "training.local_steps=3"],
            r"training.local_steps:.*gradients.* worker_momentum",
        ),
        (["training.worker_momentum=0.9", "federation.exchange=updates"], "training.worker_momentum: .*updates"),
        (
            ["training.worker_momentum=0.9", "federation.topology=mesh"],
            "training.worker_momentum: .*training.momentum",
        ),
        (["data.features=3"], r"data.name:.*digits.*'features'"),
        (["model.name=resnet"], "model.name: unknown model 'resnet'"),
        (["model.name=nowhere:net"], "model.name: .*nowhere:net"),
        (["federation.exchange=gradients", "training.local_steps=3"], "training.local_steps: has no effect"),
        (["training.local_epochs=1", "training.local_steps=3"], "training.local_steps: .*local_epochs"),
        (
            ["federation.topology=ring", "aggregation.f=0", "training.server_lr=0.5"],
            "training.server_lr: there is no server",
        ),
        (
            ["federation.topology=ring", "aggregation.f=0", "federation.exchange=updates"],
            "federation.exchange: nodes without",
        ),
        (
            ["aggregation.sample_weights=true", "aggregation.aggregator=krum"],
            "aggregation.sample_weights: .*use 'auto'",
        ),
    ],
)
def test_conflicting_settings_raise_before_anything_runs(tmp_path: Path, changes: list[str], message: str) -> None:
    settings = config.load(write_config(tmp_path, DIGITS), changes)
    with pytest.raises(SpecError, match=message):
        schemas.find_schema(settings)(settings)


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("a.toml", "[nodes\n", "line 1"),
        ("a.json", '{"a": \n}', "line 2"),
        ("a.yaml", "a: [1\nb: 2", "line 2"),
        ("a.txt", "", "ends in .toml"),
        ("a.json", "[1]", r"keys and values.*top"),
        ("a.json", "[" * 100_000, "nested too deep"),
    ],
)
def test_an_invalid_file_is_reported_with_its_line(tmp_path: Path, name: str, text: str, message: str) -> None:
    with pytest.raises(SpecError, match=message):
        read_config_file(write_config(tmp_path, text, name))


def test_a_missing_file_and_missing_pyyaml_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(SpecError, match=r"cannot be read.*No such"):
        config.load(tmp_path / "none.toml")
    monkeypatch.setitem(sys.modules, "yaml", None)
    with pytest.raises(SpecError, match="pip install pyyaml"):
        config.load(write_config(tmp_path, "", "run.yaml"))


def test_overrides_are_typed_and_their_keys_known(tmp_path: Path) -> None:
    path = write_config(tmp_path, "[nodes]\ncount = 4\n")
    settings = config.load(
        path, ["nodes.count=6", "attack.name=nan", "nodes.roles.2=eval", "aggregation.aggregator=nnm | median"]
    )
    assert (settings.nodes.count, settings.attack.name, settings.nodes.roles) == (6, "nan", {2: "eval"})
    assert settings.aggregation.aggregator == "nnm | median"
    for override, message in (
        ("nodes.cuont=3", "did you mean nodes.count"),
        ("topolgy=ring", r"topolgy: unknown.*federation.topology\?$"),
        ("lr=1", r"did you mean training.lr\?$"),
        ("nodes.count", "write key=value"),
    ):
        with pytest.raises(SpecError, match=message):
            config.load(path, [override])


def test_honest_nodes_stay_as_many_whatever_number_is_byzantine(tmp_path: Path) -> None:
    path = write_config(tmp_path, "[nodes]\nhonest = 7\n")
    assert [config.load(path, [f"nodes.byzantine={f}"]).nodes.count for f in (0, 3)] == [7, 10]
    assert config.load(path, ["nodes.byzantine=[1, 2]"]).nodes.count == 9


def test_worker_momentum_sends_gradients_without_another_momentum(tmp_path: Path) -> None:
    settings = config.load(write_config(tmp_path, DIGITS), ["training.worker_momentum=0.9", "nodes.byzantine=2"])
    federation = schemas.find_schema(settings)(settings)
    assert federation.exchange == "gradients"
    assert federation[0].learner.optimizer_step.momentum == 0
    first, second = (federation[0].honest_gradient_for_next_batch() for _ in range(2))
    other = schemas.find_schema(settings)(settings)[0].learner
    plain = [other.gradient() for _ in range(2)]
    torch.testing.assert_close(first, 0.1 * plain[0])
    torch.testing.assert_close(second, 0.09 * plain[0] + 0.1 * plain[1])


def test_the_step_size_falls_at_milestones(tmp_path: Path) -> None:
    settings = config.load(
        write_config(tmp_path, DIGITS), ["training.milestones=[2, 3]", "training.lr_decay=0.1", "training.lr=1"]
    )
    resolved = Resolved(settings, "star")
    assert [compute_lr(resolved.config.training, number) for number in range(4)] == pytest.approx([1, 1, 0.1, 0.01])


def test_no_node_trains_on_validation_data(tmp_path: Path) -> None:
    settings = config.load(write_config(tmp_path, DIGITS), ["data.validation=0.2", "federation.rounds=1"])
    federation = schemas.find_schema(settings)(settings)
    training_samples = sum(federation[node].learner.batches.samples for node in federation.members)
    assert (training_samples, len(federation[0].validation[1])) == (1078, 270)
    assert federation.train(1)[0].metrics.keys() >= {"accuracy", "loss", "validation"}


def test_red_s_getting_started_file_runs(tmp_path: Path) -> None:
    path, notes = write_config(tmp_path, RED_CONFIG, "config.yaml"), list[str]()
    settings = config.load(path, ["data.root=" + str(tmp_path), "federation.rounds=1"], note=notes.append)
    assert (settings.federation.schema, settings.nodes.count, settings.training.lr) == (
        "StarFederatedLearning",
        4,
        0.001,
    )
    assert (settings.data.name, settings.model.name, settings.training.local_epochs) == ("fashion_mnist", "cnn", 1)
    assert (settings.aggregation.aggregator, settings.training.momentum, settings.federation.exchange) == (
        "mean",
        0.0,
        "updates",
    )
    assert {"federation_id", "test_batch_size", "client_role", "model_type:"} == {
        note.removeprefix(f"{path}: ").split()[0] for note in notes
    }
    write_random_mnist(tmp_path / "FashionMNIST" / "raw")
    federation = schemas.find_schema(settings)(settings)
    history = federation.train(1)
    assert list(history[0].weights.values()) == [0.25] * 4


@pytest.mark.parametrize("knowledge", ["omniscient", "own"])
def test_attack_knowledge_follows_the_file(tmp_path: Path, knowledge: str) -> None:
    """How many honest vectors the one attacker of four nodes makes its own from: all three, or that of its learner."""
    file = f"attack.knowledge = '{knowledge}'\nnodes.count = 4\nnodes.byzantine = 1\naggregation.aggregator = 'mean'\n"
    settings = config.load(write_config(tmp_path, file + "model.name = 'softmax'"))
    federation = schemas.find_schema(settings)(settings)
    attacker, row_counts = federation[3], list[int]()
    original_attack = attacker.lies

    def record_row_count(rows: list[Any], *arguments: Any) -> Any:
        row_counts.append(len(rows))
        return original_attack(rows, *arguments)

    attacker.lies = record_row_count
    federation.train(2)
    assert row_counts == ([3, 3] if knowledge == "omniscient" else [1, 1])


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("lines", "keys"),
    [
        ({"data_distribution_kind": "30"}, {"data.partition": "label_skew", "data.per_node": 3}),
        ({"data_distribution_kind": "dir", "dirichlet_beta": 0.5}, {"data.partition": "dirichlet", "data.alpha": 0.5}),
        ({"aggregation_strategy": "FedProx"}, {"training.prox_mu": 0.01}),
        ({"aggregation_sample_scaling": True}, {"aggregation.sample_weights": True}),
        (
            {"federated_learning_schema": "DecentralizedFederatedLearning", "federated_learning_topology": "ring"},
            {"federation.topology": "ring", "federation.exchange": ""},
        ),
        (
            {"federated_learning_schema": "ClusterFederatedLearning", "clustering_period": 6},
            {"federation.schema": "ClusterFederatedLearning", "clusters.every": 6},
        ),
        ({"federated_learning_topology": "k_connect", "client_k_neighbors": 4}, {"federation.topology": "k_regular:4"}),
    ],
)
def test_red_s_keys_have_their_meaning(tmp_path: Path, lines: dict[str, Any], keys: dict[str, Any]) -> None:
    path = write_config(tmp_path, json.dumps({"number_of_clients": 6, **lines}), "red.json")
    settings = config.load(path, ["data.name=digits"])
    for key, value in keys.items():
        section, name = key.split(".")
        assert getattr(getattr(settings, section), name) == value
    schemas.find_schema(settings)(settings)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ({"encryption_method": "xmkckks"}, "encryption_method: unknown key"),
        ({"lerning_rate": 1}, "did you mean learning_rate"),
        ({"aggregation_strategy": "FedAvgg"}, r"aggregation_strategy:.*'FedAvgg'.*FedAvg"),
        ({"data_distribution_kind": "fix"}, "data_distribution_kind: got 'fix'"),
        ({"optimizer": "adam"}, "optimizer: .*got 'adam'"),
    ],
)
def test_a_key_of_red_s_without_meaning_here_is_an_error(tmp_path: Path, line: dict[str, Any], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        config.load(write_config(tmp_path, json.dumps({"number_of_clients": 6, **line}), "red.json"))


YAML_ALIAS_BOMB = "a: &a [1, 2, 3, 4, 5, 6, 7, 8, 9]\n" + "".join(
    f"{name}: &{name} [{', '.join([f'*{before}'] * 9)}]\n" for before, name in pairwise("abcdefghi")
)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("text", "words"),
    [
        (YAML_ALIAS_BOMB, r"line 2: \*a .*alias"),
        ("a: " + "[" * 100_000, r"line 1: nested.* 50"),
        ("a: " + "{b: " * 5000 + "1" + "}" * 5000, r"line 1: nested.* 50"),
        ("\n".join(" " * k + "- " for k in range(900)), r"line 51: nested.* 50"),
    ],
    ids=["aliases", "lists", "mappings", "blocks"],
)
def test_a_hostile_yaml_file_is_refused_in_one_line(text: str, words: str, tmp_path: Path) -> None:
    """Aliases can make a small file endless, and deep nesting can exhaust the stack."""
    with pytest.raises(SpecError, match=words):
        read_config_file(write_config(tmp_path, text, "run.yaml"))


USER_MODULE = """
import numpy as np
from torch import nn

def data():
    labels = np.arange(600) % 3
    samples = np.random.default_rng(0).normal(size=(600, 5)) + 3 * np.eye(5)[labels]
    return samples[:500], labels[:500], samples[500:], labels[500:]

def short():
    return [[1.0], [2.0]], [0], [[1.0]], [0]

def below():
    return [[1.0], [2.0]], [0, -1], [[1.0]], [0]

def other():
    return [[1.0], [2.0]], [0, 1], [[1.0, 2.0]], [0]

def Net():
    return nn.Linear(5, 3)
"""


@pytest.mark.slow
def test_a_run_takes_data_model_and_graph_of_the_user_s_own(tmp_path: Path) -> None:
    """The program finds modules in the working folder, and the graph beside the file."""
    (tmp_path / "own.py").write_text(USER_MODULE)
    (tmp_path / "graph.txt").write_text("\n".join(f"{a} {b}" for a in range(6) for b in range(a)))
    text = "[federation]\ntopology = 'graph.txt'\nrounds = 30\n[nodes]\ncount = 6\nbyzantine = 1\n"
    write_config(tmp_path, f"{text}[data]\nname = 'own:data'\n[model]\nname = 'own:Net'\n")
    program = [preloaded_python(), Path(sys.executable).parent / "byzflow", "run", "run.toml", "--json"]
    process = subprocess.run(program, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
    assert json.loads(process.stdout)["metrics"]["accuracy"] > 0.9


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("short", r"train_x.*train_y.*\(2, 1\).*\(1,\)"),
        ("below", r"train_y:.*from 0, got -1"),
        ("other", r"one shape.*\(1,\).*\(2,\)"),
        ("Net", r"own:Net.*train_x.*test_y"),
        ("missing", "cannot import own:missing"),
    ],
)
def test_invalid_own_data_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, message: str
) -> None:
    (tmp_path / "own.py").write_text(USER_MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    sys.modules.pop("own", None)
    settings = config.load(write_config(tmp_path, f"[data]\nname = 'own:{name}'\n"))
    with pytest.raises(SpecError, match=message):
        build.make_plan(settings, "star")


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"number_of_clients": 4, "model_type": "cnn"}, "model_type: cnn is byzflow's network"),
        ({"number_of_clients": 4, "weight_decay": 0.1}, "weight_decay is applied here"),
        ({"number_of_clients": 4, "dataset_type": "cifar-100"}, "data.standardize"),
        ({"server": {"host": "localhost"}, "workers": [{"id": 0}, {"id": 1}]}, "SmallCNN"),
    ],
)
def test_a_note_tells_where_red_or_byzpy_train_something_else(tmp_path: Path, keys: dict, message: str) -> None:
    notes = list[str]()
    config.load(write_config(tmp_path, json.dumps(keys), "run.json"), note=notes.append)
    assert [message in note for note in notes] == [True]
