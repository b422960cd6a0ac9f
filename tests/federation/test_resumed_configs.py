"""A resumed `byzflow run` ends as an undisturbed one, and ignores no change of its config or its table."""

import asyncio
import json
import random
import shutil
from contextlib import aclosing
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from click.testing import CliRunner
from safetensors.torch import load_file

from byzflow.aggregation.state import hash_tensors, load_state, save_state
from byzflow.checkpoints.run_folder import FEDERATION_FILE
from byzflow.cli import group
from byzflow.config import key_table, schemas
from byzflow.config.build import run_rounds
from byzflow.config.config import load, parse_config
from byzflow.federation.rounds import aggregation
from byzflow.learning.model_files.model_file import save_model
from byzflow.learning.trained_model import read_model_file
from tests.tiers import weekly_except

pytestmark = pytest.mark.medium
MODEL = "model.safetensors"
FILE = f"""
federation = {{checkpoint = "kept", rounds = 2}}
nodes.count = 5
data = {{name = "table.csv", label = "y", person = "row"}}
model = {{name = "softmax", file = "{MODEL}"}}
"""


def write_table(folder, rows=480, seed=0, columns="abc", noise=2):
    rng = random.Random(seed)
    lines = [",".join([*columns, "y"])]
    for _ in range(rows):
        numbers = [rng.gauss(0, 1) for _ in "abcde"]
        label = int(numbers[0] + numbers[1] + noise * numbers[4] > 0)
        lines.append(",".join([*(f"{numbers['abcd'.index(name)]:.3f}" for name in columns), str(label)]))
    (folder / "table.csv").write_text("\n".join(lines))


def make_folder(folder):
    folder.mkdir()
    write_table(folder)
    (folder / "run.toml").write_text(FILE)
    return folder


def format_overrides(keys):
    return [f"{key}={value if isinstance(value, str) else json.dumps(value)}" for key, value in keys.items()]


def run(folder, keys):
    options = [word for override in format_overrides(keys) for word in ("--set", override)]
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        return CliRunner().invoke(group, ["run", "run.toml", "--resume", "--json", *options])


def describe_result(folder, keys):
    """Return the model, its round, the last metrics and the verdict."""
    result = run(folder, keys)
    assert result.exit_code == 0, (result.exception, result.stderr)
    summary = json.loads(result.stdout)
    arrays, metadata = read_model_file(folder / MODEL)
    return hash_tensors(arrays), metadata["rounds"], summary["metrics"], summary["verdict"]


def stop_after(folder, keys, rounds):
    """Leave a run as a kill does."""

    async def train():
        config = load(folder / "run.toml", format_overrides(keys))
        async with schemas.build_on_topology(config) as federation, aclosing(run_rounds(federation, config)) as reports:
            async for report in reports:
                if report.round + 1 == rounds:
                    return

    asyncio.run(train())


ATTACKED = {"nodes.count": 8, "nodes.byzantine": 1}
SETUPS = [
    {},
    ATTACKED,
    ATTACKED | {"attack.name": "alie", "federation.fraction": 0.8, "training.server_momentum": 0.5},
    {"training.worker_momentum": 0.5, "aggregation.aggregator": "centered_clipping(tau=0.1)"},
    {"model.name": "linear", "aggregation.f": 1, "federation.rounds": 40},
    {"federation.topology": "mesh", "training.optimizer": "adam"},
    ATTACKED | {"federation.topology": "k_regular:4", "federation.churn": 0.3, "federation.rounds": 16},
    ATTACKED | {"federation.topology": "k_regular:4", "federation.loss": 0.1, "federation.lockstep": True},
    {"nodes.count": 8, "federation.topology": "cluster", "clusters.period": 2, "clusters.every": 3},
    {"nodes.count": 8, "federation.topology": "cluster", "clusters.period": 2, "clusters.between": "momentum | mean"},
]


def draw_keys(rng, seed):
    keys = {"federation.seed": seed, "federation.rounds": 8} | SETUPS[seed % len(SETUPS)]
    if keys.get("model.name") != "linear":
        keys |= rng.choice([{}, {"training.lr": 0.5}, {"training.lr_schedule": "cosine"}])
    keys |= rng.choice([{}, {"model.keep": "best"}, {"model.keep": "best", "data.validation": 0.2}])
    keys |= rng.choice([{}, {"data.own_test": 0.3}])
    return keys | {"metrics.every": rng.choice([1, 1, 2]), "federation.checkpoint_every": rng.choice([1, 1, 3])}


@pytest.mark.parametrize("seed", weekly_except(range(5 * len(SETUPS)), range(len(SETUPS))))
def test_a_moved_checkpoint_alone_resumes_to_the_same_result(tmp_path, seed):
    rng = random.Random(seed)
    keys = draw_keys(rng, seed)
    whole, stopped, moved = (make_folder(tmp_path / name) for name in ("whole", "stopped", "moved"))
    expected = describe_result(whole, keys)
    rounds = load_state(whole / "kept" / FEDERATION_FILE)["rounds"]
    stop_after(stopped, keys, rng.randint(keys["federation.checkpoint_every"], rounds - 1))
    (stopped / "kept").rename(moved / "kept")
    shutil.rmtree(stopped)
    assert describe_result(moved, keys) == expected, keys
    (moved / MODEL).unlink()
    assert describe_result(moved, keys) == expected, "a finished run"


CHANGES = {
    "federation": {
        "schema": "mesh",
        "topology": "mesh",
        "rounds": 1,
        "seed": 1,
        "fraction": 0.8,
        "exchange": "gradients",
        "bits": 16,
        "program": "byzflow.federation.programs:gossip",
        "trusted_nodes": [0],
        "churn": 0.5,
        "loss": 0.5,
        "cuts": 0.5,
        "latency": 1,
        "bandwidth": 1,
        "stragglers": 0.5,
        "staleness": 1,
        "keep_checkpoints": True,
        "exclude_nodes": [0],
        "readmit": [0],
    },
    "nodes": {"count": 6, "honest": 6, "byzantine": 1, "roles.0": "eval", "sizes": [20, 10, 10, 10, 10]},
    "data": {
        "name": "digits",
        "label": "a",
        "task": "regression",
        "header": False,
        "exclude": ["c"],
        "inputs": ["a"],
        "missing": ["0"],
        "decimal": ",",
        "description": "other.json",
        "partition": "dirichlet",
        "shards.0": 1,
        "gamma": 0.5,
        "alpha": 1.0,
        "share": 0.7,
        "per_node": 1,
        "validation": 0.2,
        "server_share": 0.2,
        "own_test": 0.3,
        "test_share": 0.4,
        "train": 9,
        "test": 9,
        "features": 9,
        "classes": 3,
        "spread": 1.0,
        "min_rows": 9,
        "person": "c",
        "standardize": [1.0, 2.0],
        "split": "rows",
        "encoding": "utf-16",
    },
    "model": {"name": "mlp", "init_std": 0.5, "own_start": True},
    "training": {
        "lr": 0.3,
        "momentum": 0.1,
        "worker_momentum": 0.5,
        "weight_decay": 0.1,
        "milestones": [1],
        "lr_decay": 0.1,
        "batch_size": 4,
        "local_steps": 2,
        "local_epochs": 3,
        "prox_mu": 1.0,
        "server_lr": 0.5,
        "server_momentum": 0.5,
        "class_weights.1": 3,
        "optimizer": "adam",
        "lr_schedule": "cosine",
        "augment": ["flip"],
    },
    "aggregation": {"aggregator": "median", "f": 2},
    "clusters": {"count": 1},
}
UNUSED_HERE = {
    "federation.quorum": 5,
    "federation.min_nodes": 2,
    "data.test_files": False,
    "attack.name": "alie",
    "attack.knowledge": "own",
    "attack.misconduct": "flood",
    "clusters.period": 2,
    "clusters.every": 2,
    "clusters.between": "mean",
    "model.keep": "best",
    "aggregation.sample_weights": True,
}
"""A new run could give the same model with these, so only a finished run is tried."""
NO_PART_OF_THE_MODEL = (
    *("federation.name", "federation.deadline", "federation.patience", "federation.grace", "federation.lockstep"),
    *("federation.checkpoint", "federation.checkpoint_every", "federation.resume", "federation.ledger", "model.file"),
    *("nodes.backend", "nodes.workers", "nodes.max_restarts", "nodes.addresses", "data.root", "training.device"),
)
CHANGED_KEYS = {f"{table}.{key}": value for table, keys in CHANGES.items() for key, value in keys.items()}


@pytest.fixture(scope="module")
def finished_run(tmp_path_factory):
    folder = make_folder(tmp_path_factory.mktemp("runs") / "finished")
    describe_result(folder, {})
    return folder


@pytest.fixture
def folder(finished_run, tmp_path):
    return Path(shutil.copytree(finished_run, tmp_path / "copy"))


def is_refused(result):
    assert result.exit_code in (0, 2), (result.exception, result.stderr)
    return result.exit_code == 2


def test_each_key_is_changed_or_is_no_part_of_the_model():
    keys = {key for key, *_ in key_table.describe_keys() if not key.startswith(("server.", "metrics."))}
    tried = {".".join(key.split(".")[:2]) for key in CHANGED_KEYS | UNUSED_HERE}
    assert keys == tried | set(NO_PART_OF_THE_MODEL)


def test_a_finished_run_refuses_each_changed_key(folder):
    accepted = [key for key, value in (CHANGED_KEYS | UNUSED_HERE).items() if not is_refused(run(folder, {key: value}))]
    assert not accepted


@pytest.mark.slow
def test_with_more_rounds_each_changed_key_is_refused_or_takes_effect(finished_run, tmp_path):
    def train_on(name, keys):
        folder = Path(shutil.copytree(finished_run, tmp_path / name))
        result = run(folder, {"federation.rounds": 6} | keys)
        return None if is_refused(result) else hash_tensors(load_file(folder / MODEL))

    unchanged = train_on("unchanged", {})
    assert unchanged is not None
    assert [key for key, value in CHANGED_KEYS.items() if train_on(key, {key: value}) == unchanged] == []


def test_a_replaced_table_needs_more_rounds(folder, caplog):
    """The new table has fewer batches than the nodes have already drawn in their epoch."""
    write_table(folder, rows=60, seed=1)
    assert "digest of data.name" in run(folder, {}).stderr
    assert describe_result(folder, {"federation.rounds": 3})[1] == "3"
    assert "goes on after round 2 with changes: the digest of data.name" in caplog.text


def test_the_best_round_of_other_data_does_not_count(tmp_path):
    folder = make_folder(tmp_path / "run")
    first = describe_result(folder, {"model.keep": "best"})
    write_table(folder, seed=1, noise=1000)  # so that each later round scores worse
    later = describe_result(folder, {"model.keep": "best", "federation.rounds": 3, "training.server_lr": 1e-9})
    assert later[1] == "3"
    assert hash_tensors(load_file(folder / "model-earlier.safetensors")) == first[0]


@pytest.mark.parametrize(("columns", "named"), [("ab", "uses c"), ("abcd", "lacks d")])
@pytest.mark.parametrize("rounds", [2, 3])
def test_other_columns_are_always_refused(folder, columns, named, rounds):
    write_table(folder, columns=columns)
    assert named in run(folder, {"federation.rounds": rounds}).stderr


def test_a_column_that_was_excluded_cannot_return(tmp_path):
    folder = make_folder(tmp_path / "run")
    describe_result(folder, {"data.exclude": ["c"]})
    assert "data.exclude was" in run(folder, {"federation.rounds": 3}).stderr


def test_a_converged_fit_is_finished(tmp_path):
    folder = make_folder(tmp_path / "run")
    keys = {"model.name": "linear", "federation.rounds": 500, "aggregation.f": 0}
    assert describe_result(folder, keys) == describe_result(folder, keys)
    assert "class_weights was None" in run(folder, keys | {"training.class_weights": "balanced"}).stderr


@pytest.mark.parametrize("is_own", [True, False])
def test_a_checkpoint_without_its_best_round_takes_it_only_from_its_own_file(tmp_path, is_own):
    """Up to 0.16, only the model's file held that round."""
    folder = make_folder(tmp_path / "run")
    describe_result(folder, {"model.keep": "best"})
    saved = load_state(folder / "kept" / FEDERATION_FILE)
    best = json.loads(saved.pop("model_writer")["choice"])["best"]
    save_state(folder / "kept" / FEDERATION_FILE, saved)
    arrays, metadata = read_model_file(folder / MODEL)
    marked = {name: array + 1 for name, array in arrays.items()}
    best["value"] += 0.0 if is_own else 0.1
    save_model(folder / MODEL, marked, best["rounds"], metadata | {"best": msgspec.json.encode(best).decode()})
    for _ in range(2):
        assert (describe_result(folder, {"model.keep": "best"})[0] == hash_tensors(marked)) == is_own


@pytest.mark.parametrize(
    ("topology", "lockstep", "attack"),
    [("mesh", False, "sign_flip"), ("k_regular:4", True, "ipm"), ("k_regular:4", False, "ipm")],
)
def test_gossip_with_churn_gives_the_same_evidence_in_each_round(tmp_path, topology, lockstep, attack):
    def train(rounds, **saving):
        settings = {
            "federation": {"topology": topology, "churn": 0.3, "lockstep": lockstep, **saving},
            "nodes": {"count": 8, "byzantine": 1},
            "attack": {"name": attack},
            "model": {"name": "softmax"},
            "data": {"name": "synthetic", "train": 400, "test": 20, "features": 6, "classes": 3},
            "metrics": {"every": 50},
        }
        history = schemas.build_on_topology(parse_config(settings, "test")).train(rounds)
        return [(report.suspects, report.unusual) for report in history]

    for _ in range(5):
        resumed = train(4, checkpoint=str(tmp_path), resume=True, checkpoint_every=4)
    assert resumed == train(20)
    assert resumed[-1][0].keys() == {7}


def test_a_neighbour_that_was_too_far_for_a_lag_stays_suspect_after_a_resume(tmp_path, monkeypatch):
    """In the last round a lag would explain its model, while peer 0 still excludes it."""

    def build(**saving):
        settings = {
            "federation": {"topology": "k_regular:4", **saving},
            "nodes": {"count": 8, "byzantine": 1},
            "attack": {"name": "sign_flip", "knowledge": "own"},
            "model": {"name": "softmax"},
            "data": {"name": "synthetic", "train": 400, "test": 20, "features": 6, "classes": 3},
        }
        return schemas.build_on_topology(parse_config(settings, "test"))

    async def train(federation, first_rounds):
        async with federation:
            await federation.run(first_rounds)
            with mock.patch.object(aggregation, "MAX_LAG_STEPS", 1e9):
                await federation.round()
            return federation.members[0].context.aggregator.receiver.judge_nodes([7]).suspects

    monkeypatch.setattr(aggregation, "MAX_LAG_STEPS", 0.0)
    saving = {"checkpoint": str(tmp_path), "resume": True, "checkpoint_every": 8}
    build(**saving).train(8)
    whole, resumed = asyncio.run(train(build(), 8)), asyncio.run(train(build(**saving), 0))
    assert 7 in whole
    assert resumed == whole


def test_another_way_to_read_the_same_samples_keeps_the_best_round(tmp_path):
    keys = {"model.keep": "best", "metrics.every": 1, "training.lr": 5.0, "federation.rounds": 9}
    whole, stopped = make_folder(tmp_path / "whole"), make_folder(tmp_path / "stopped")
    expected = describe_result(whole, keys)
    assert int(expected[1]) < 9
    stop_after(stopped, keys, 8)
    assert describe_result(stopped, keys | {"data.encoding": "utf-8", "data.header": True}) == expected
