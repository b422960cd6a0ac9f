"""Schemas by name: ours, Red's aliases, those of a program and of a plugin."""

import logging
import subprocess
import sys
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path
from typing import Any

import pytest

import byzflow
from byzflow.config import schemas
from byzflow.config.config import Config
from byzflow.config.schemas import Schema, Schemas
from byzflow.errors import PluginError, UnknownOperator
from byzflow.federation.federation import Federation
from byzflow.registry.plugins import load_own_registry, load_registry
from tests.config.schema_configs import make_schema_config


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("name", "degrees"),
    [
        ("star", {1, 6}),
        ("StarFederatedLearning", {1, 6}),
        ("TraditionalFederatedLearning", {1, 6}),
        ("ring", {2}),
        ("DecentralizedFederatedLearning", {2}),
        ("mesh", {5}),
        ("k-regular", {4}),
        ("cluster", {2, 3}),
        ("ClusterFederatedLearning", {2, 3}),
        ("custom", {2}),
    ],
)
def test_every_name_of_ours_and_of_red_s_trains(name: str, degrees: set[int]) -> None:
    config = make_schema_config(name)
    federation = schemas.find_schema(config)(config)
    assert isinstance(federation, Federation)
    graph = federation.topology
    assert {graph.degree(node) for node in graph.nodes} == degrees  # type: ignore[union-attr]
    assert federation.train(1)[0].metrics["accuracy"] >= 0


def test_a_misspelt_schema_gets_a_suggestion() -> None:
    with pytest.raises(UnknownOperator, match=r"schema 'StarFederatedLerning'.*StarFederatedLearn"):
        schemas.schema.find("StarFederatedLerning")


def test_schemas_register_by_decorator_and_by_call() -> None:
    own_schemas = Schemas()

    @own_schemas.register("two_rings", aliases=("TwoRings",))
    def describe_two_rings(config: Config) -> str:
        return f"two rings of {config.nodes.count}"

    assert own_schemas.find("Two-Rings")(make_schema_config("two_rings")) == "two rings of 6"
    loggers: list[Any] = []

    def record_logger(config: Any, log: Any) -> int:
        loggers.append(log)
        return 7

    own_schemas.register("MyCustomSchema", record_logger)
    assert own_schemas.find("mycustomschema")(make_schema_config("x")) == 7
    assert isinstance(loggers[0], logging.Logger)
    with pytest.raises(UnknownOperator, match="known: MyCustomSchema, TwoRings, two_rings"):
        own_schemas.find("x")
    own_schemas.register("MyCustomSchema", record_logger)  # again, as a module that is imported twice does
    with pytest.raises(PluginError, match=r"'tworings' .* 'two_rings'"):
        own_schemas.register("TwoRings", record_logger)
    with pytest.raises(PluginError, match="must be a function"):
        own_schemas.register("other", 3)  # type: ignore[call-overload]


def test_red_s_factory_is_the_same_registry() -> None:
    assert schemas.schema_factory is schemas.schema


@byzflow.hookimpl
def byzflow_schemas() -> list[Schema]:
    return [Schema("from_a_plugin", lambda config: "made by a plugin", ("Plugged",))]


def test_a_plugin_offers_schemas_by_its_hook() -> None:
    registry = load_registry((EntryPoint("mine", f"{__name__}", "byzflow"),))
    assert [schema.name for schema in registry.schemas] == ["from_a_plugin"]
    own_schemas = Schemas(lambda: registry.schemas)
    assert own_schemas.find("plugged")(make_schema_config("x")) == "made by a plugin"


def run_python(program: str, *arguments: object) -> list[str]:
    command = [sys.executable, "-c", program, *map(str, arguments)]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
    return process.stdout.split()


@pytest.mark.parametrize(("topology", "name"), [("", "star"), ("star", "star"), ("k_regular:4", "custom")])
def test_a_file_without_a_schema_needs_no_plugin(topology: str, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schemas, "schema", Schemas(lambda: pytest.fail("plugins were searched")))
    config = make_schema_config("", topology)
    assert (schemas.find_schema(config).name, schemas.resolve_topology(config)) == (name, topology or "star")
    assert isinstance(schemas.find_schema(config)(config), Federation)


def test_red_s_schemas_come_from_the_plugin_and_keep_their_default_topologies() -> None:
    names = [
        schema.name for schema in load_registry(tuple(entry_points(group="byzflow", name="byzflow_compat"))).schemas
    ]
    assert names == ["star", "ring", "mesh", "k_regular", "cluster", "custom"]
    topologies = [schemas.resolve_topology(make_schema_config(name)) for name in names]
    assert topologies == ["star", "ring", "mesh", "k_regular:4", "cluster", "ring"]


def test_red_s_names_are_taken_before_the_first_search() -> None:
    registry = Schemas(lambda: pytest.fail("other plugins were loaded"), lambda: load_own_registry().schemas)
    with pytest.raises(PluginError, match="by 'ring'"):
        registry.register("RingFederatedLearning", lambda config: None)


@pytest.mark.slow
def test_the_plugin_and_an_ordinary_file_import_no_reader_of_other_formats(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text("[federation]\nrounds = 3\n[nodes]\ncount = 4\n")
    (tmp_path / "red.json").write_text('{"number_of_clients": 4}')
    program = """
import sys
from byzflow.config.config import load
def show(): print(",".join(sorted(name for name in sys.modules if name.startswith("byzflow_compat"))) or "-")
load(sys.argv[1]); show()
import byzflow_compat.schemas; show(); print("byzflow.federation" in sys.modules)
assert load(sys.argv[2]).nodes.count == 4; show()
"""
    ordinary, plugin, has_federation, foreign = run_python(program, tmp_path / "run.toml", tmp_path / "red.json")
    assert (ordinary, plugin, has_federation) == ("-", "byzflow_compat,byzflow_compat.schemas", "False")
    assert "byzflow_compat.red.red_config" in foreign
