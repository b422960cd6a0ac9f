"""A stored run keeps its exclusions: a resume repeats them, or readmits the node."""

import pickle
import re

import pytest
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAvg

from byzflow.aggregation.state import read_state_file, save_state
from byzflow.errors import FederationError, SpecError
from byzflow_flower import LocalGrid, Robust, legacy
from byzflow_flower.robust.strategy import get_run
from tests.flower.federation import make_client, make_grid, run_strategy


def train(folder, rounds, grid=None, **options):
    """Return the nodes that counted in the last round."""
    strategy = Robust(FedAvg(fraction_evaluate=0.0), "median", f=1, checkpoint=folder, **options)
    run_strategy(strategy, grid or make_grid(6), rounds)
    return set(strategy.audit[-1].weights)


@pytest.mark.medium
def test_a_resume_repeats_each_exclusion_or_readmits_the_node(tmp_path):
    train(tmp_path, 1, exclude_nodes=[100, 101])
    with pytest.raises(FederationError, match=r"exclude_nodes=\[100, 101\].*readmit=\[101\].*robust-readmit=.101"):
        train(tmp_path, 2, exclude_nodes=[100])
    with pytest.raises(FederationError, match=r"readmit=\[101, 100\]"):
        train(tmp_path, 2, readmit=[101])
    assert read_state_file(tmp_path / "flower.safetensors")["rounds"] == 1
    for rounds, readmit in ((2, [101]), (3, [101]), (4, [])):
        assert train(tmp_path, rounds, exclude_nodes=[100], readmit=readmit) == set(range(101, 106))


def test_a_node_cannot_be_excluded_and_readmitted():
    with pytest.raises(SpecError, match="node 7 is in readmit and in exclude_nodes"):
        Robust(FedAvg(), exclude_nodes=[7], readmit=[7])


@pytest.mark.medium
def test_an_exclusion_follows_the_name_of_its_site_to_a_new_id(tmp_path):
    train(tmp_path, 1, exclude_nodes=[100], node_names={100: "Leeds"})
    options = {"grid": LocalGrid(dict.fromkeys(range(1, 7), make_client())), "node_names": {4: "Leeds"}}
    with pytest.raises(FederationError, match=r"excludes node 4,"):
        train(tmp_path, 2, exclude_nodes=[100], **options)
    assert train(tmp_path, 2, exclude_nodes=[4], **options) == {1, 2, 3, 5, 6}


def test_the_run_config_adds_to_the_exclusions_of_the_app_and_a_pickle_keeps_readmit():
    config = {"robust-exclude-nodes": "7", "robust-readmit": "8, 9"}
    run = get_run(pickle.loads(pickle.dumps(Robust.from_run_config(FedAvg(), config, exclude_nodes=[6]))))
    assert (run.trail.set_aside, run.readmit) == ((6, 7), (8, 9))


def test_the_state_of_the_older_api_keeps_the_ids_of_its_clients(tmp_path):
    legacy.Robust(older.FedAvg(), exclude_nodes=["a", "b"]).robust.save_state(tmp_path / "state")
    with pytest.raises(
        FederationError, match=re.escape("exclude_nodes=['b', 'a']") + ".*" + re.escape("readmit=['a']")
    ):
        legacy.Robust(older.FedAvg(), exclude_nodes=["b"]).robust.load_state(tmp_path / "state")
    legacy.Robust(older.FedAvg(), exclude_nodes=["b"], readmit=["a"]).robust.load_state(tmp_path / "state")


@pytest.mark.medium
@pytest.mark.parametrize("keeps", [False, True])
def test_a_checkpoint_without_the_key_has_its_exclusions_in_its_notes_or_settings(keeps, tmp_path):
    train(tmp_path, 1, exclude_nodes=[100], keep_checkpoints=keeps)
    saved = read_state_file(tmp_path / "flower.safetensors")
    del saved["excluded_nodes"]
    save_state(tmp_path / "flower.safetensors", saved | ({"settings": {}} if keeps else {}))
    with pytest.raises(FederationError, match=r"readmit=\[100\]"):
        train(tmp_path, 2)
    assert 100 not in train(tmp_path, 2, exclude_nodes=[100])
