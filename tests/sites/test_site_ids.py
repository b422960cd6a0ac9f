"""A key that names a site stays with that site when a file grows, and an id that could move is refused."""

import re
from pathlib import Path

import pytest

from byzflow.config.build import build_federation, make_plan
from byzflow.config.config import Config
from byzflow.config.deployment import deploy
from byzflow.config.node_keys.site_ids import SITES
from byzflow.config.typed_file import convert_to_struct
from byzflow.errors import SpecError
from byzflow.experiments.identity import compute_run_id
from byzflow.federation.runtime.saved_run import describe_checkpoint
from tests.sites.site_files import load_site_config, write_site_csv

SIZES = {"north": 200, "7": 140, "süd": 90, "west": 40}


def write_sites(folder: Path, **sizes: int) -> None:
    for site, rows in (SIZES | sizes).items():
        write_site_csv(folder / "data" / f"{site}.csv", rows)
    (folder / "data").touch()  # the reader's cache looks at the folder


def load_config(folder: Path, *settings: str) -> Config:
    fixed = ["data.partition=column:file", "nodes.count=4", "model.name=softmax", "aggregation.aggregator=auto"]
    return load_site_config(folder / "data", *fixed, f"model.file={folder / 'm.safetensors'}", *settings)


def describe_nodes(config: Config) -> dict[str, tuple]:
    """Return all that the keys say about each site, by its name."""
    plan = make_plan(config, "star")
    resolved = plan.resolved
    return {
        name: (
            node in resolved.config.federation.trusted_nodes,
            resolved.roles[node],
            (plan.rounds.sizes or {}).get(node),
        )
        for node, name in plan.learners.site_names.items()
    }


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("settings", "line"),
    [
        (["federation.trusted_nodes=[3, 'north']"], 'federation.trusted_nodes = ["west", "north"]'),
        (["nodes.roles.1=train"], 'nodes.roles = {"site 7" = "train"}'),
        (["nodes.sizes=[13, 12, 11, 10]"], 'nodes.sizes = {"north" = 13.0, "site 7" = 12.0,'),
    ],
    ids=["trust", "roles", "sizes"],
)
def test_an_id_is_refused_and_its_pasted_name_stays_with_the_site(tmp_path, settings, line):
    write_sites(tmp_path)
    with pytest.raises(SpecError, match=re.escape(line)) as refusal:
        make_plan(load_config(tmp_path, *settings), "star")
    pasted = load_config(tmp_path, *settings, *str(refusal.value).partition(", and set ")[2].split(", and "))
    assert convert_to_struct(pasted.as_dict(), Config, "a sweep's worker") == pasted
    assert compute_run_id(pasted) != compute_run_id(load_config(tmp_path))
    before = describe_nodes(pasted)
    assert len({*before.values()}) > 1
    write_sites(tmp_path, west=300)
    after = describe_nodes(pasted)
    assert after == before
    assert [*after] != [*before]


def test_shards_by_name_fix_the_ids(tmp_path):
    write_sites(tmp_path)
    with pytest.raises(SpecError, match=r'trusted_nodes = \["west"\]$'):
        make_plan(load_config(tmp_path, "data.shards={0 = 3, 3 = 0}", "federation.trusted_nodes=[0]"), "star")
    config = load_config(tmp_path, "data.shards={0 = 'west', 3 = 'north'}", "federation.trusted_nodes=[0]")
    assert [name for name, facts in describe_nodes(config).items() if facts[0]] == ["west"]


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        (["federation.trusted_nodes=['nort']"], "federation.trusted_nodes: .*'nort'.*north"),
        (["nodes.roles={west = 'train', 3 = 'eval'}"], "nodes.roles: .*by its id and by its name"),
        (["nodes.count=3", "federation.trusted_nodes=['west']"], r"'west'.*süd\+west"),
    ],
)
def test_a_name_that_fits_no_node_is_refused(tmp_path, settings, problem):
    write_sites(tmp_path)
    with pytest.raises(SpecError, match=problem):
        make_plan(load_config(tmp_path, *settings), "star")


def test_a_site_is_trusted_up_to_a_norm_by_its_name(tmp_path):
    write_sites(tmp_path)
    federation = build_federation(load_config(tmp_path, "federation.trusted_nodes={west=0.8}"), "star")
    names = federation.observer.site_names
    assert {names[node]: norm for node, norm in federation.state.run.trusted.items()} == {"west": 0.8}


def test_an_attacker_without_a_site_keeps_its_id(tmp_path):
    write_sites(tmp_path)
    config = load_config(tmp_path, "nodes.count=5", "nodes.byzantine=[0]", "federation.trusted_nodes=['7']")
    assert build_federation(config, "star").state.run.trusted.keys() == {2}


def test_a_simulated_attacker_with_a_site_keeps_its_id(tmp_path):
    write_sites(tmp_path)
    plan = make_plan(load_config(tmp_path, "nodes.byzantine=[2]", "attack.name.2=label_flip"), "star")
    assert [plan.learners.site_names[node] for node in plan.resolved.byzantine] == ["süd"]


def test_a_server_excludes_a_site_by_its_name(tmp_path):
    write_sites(tmp_path)
    with pytest.raises(SpecError, match=r'federation.exclude_nodes = \["süd"\]'):
        deploy(load_config(tmp_path, "federation.exclude_nodes=[2]"), "star").node("server")
    assert deploy(load_config(tmp_path, "federation.exclude_nodes=['süd']"), "star").run.set_aside == {2}


def test_a_server_readmits_a_site_by_its_name(tmp_path):
    write_sites(tmp_path)
    config = load_config(tmp_path, "federation.readmit=['süd']", f"federation.checkpoint={tmp_path / 'run'}")
    assert deploy(config, "star").readmit == (2,)


@pytest.mark.medium
def test_the_nodes_of_a_resumed_run_keep_their_sites(tmp_path):
    write_sites(tmp_path)
    stored = [f"federation.checkpoint={tmp_path / 'run'}", "federation.resume=true"]
    first = build_federation(load_config(tmp_path, *stored), "star")
    names = first.train(1)[-1].names
    by_id = load_config(tmp_path, *stored, "federation.trusted_nodes=[2]")
    write_sites(tmp_path, west=300)
    resumed = build_federation(by_id, "star")
    assert (resumed.observer.site_names, resumed.state.run.trusted.keys()) == (names, {2})
    write_sites(tmp_path, west=300, east=20)
    with pytest.raises(SpecError, match=r'federation.trusted_nodes = \["süd"\]'):
        build_federation(by_id, "star")
    (tmp_path / "data" / "east.csv").unlink()
    write_sites(tmp_path, west=300)

    del describe_checkpoint(tmp_path / "run" / "federation.safetensors").settings[SITES]  # an earlier release lacks it
    with pytest.raises(SpecError, match=r'federation.trusted_nodes = \["<the site of node 2 '):
        build_federation(by_id, "star")
    write_sites(tmp_path)
    assert build_federation(by_id, "star").state.run.trusted.keys() == {2}
