"""A config for one round on a small synthetic data set, with a chosen schema."""

from byzflow.config.config import Config, DataSection, FederationSection, NodesSection


def make_schema_config(schema: str, topology: str = "", count: int = 6) -> Config:
    return Config(
        federation=FederationSection(schema=schema, topology=topology, rounds=1),
        nodes=NodesSection(count=count),
        data=DataSection(name="synthetic", train=120, test=40),
    )
