"""The command line of ByzPy's `ps_node.py`: one node of a parameter server over TCP, or one of several peers."""

from pathlib import Path

import click

from byzflow.cli.runtime.node import open_node_log
from byzflow.cli.runtime.node_work import run_node
from byzflow.cli.stdout import json_option
from byzflow.config.typed_file import read_config_file
from byzflow.errors import SpecError
from byzflow_compat.byzpy.nodes_file import choose_default_data


@click.command(name="ps_node.py")
@click.option("--config", type=click.Path(path_type=Path), required=True, help="The file of all nodes, YAML or JSON.")
@click.option("--role", type=click.Choice(["server", "worker", "peer"]), required=True, help="Role of this process.")
@click.option("--worker-id", "--node-id", "id", type=click.IntRange(0), help="Id of the worker or peer in the file.")
@click.option(
    "--worker-type", "--node-type", "kind", type=click.Choice(["honest", "byzantine"]), help="Override the file's type."
)
@click.option("--rounds", type=click.IntRange(1), help="Override the file's number of rounds.")
@click.option(
    "--data-root", type=click.Path(path_type=Path), default=Path("data"), help="MNIST's folder. [default: data]"
)
@click.option("--keys", type=click.Path(path_type=Path), help="This node's folder of keys; needed beyond this machine.")
@click.option("--plain", is_flag=True, help="Disable encryption and authentication, with a warning.")
@json_option("Print a line of JSON for each round, and one at the end.")
def command(
    config: Path,
    role: str,
    id: int | None,
    kind: str | None,
    rounds: int | None,
    data_root: Path,
    keys: Path | None,
    plain: bool,
    as_json: bool,
) -> None:
    """Run the server, a worker or a peer of the run that a file describes."""
    if (role == "server") != (id is None):
        raise SpecError(
            "a server has no id: remove --worker-id"
            if role == "server"
            else f"--role {role} needs --{'worker' if role == 'worker' else 'node'}-id"
        )
    if role == "server" and kind is not None:
        raise SpecError("--worker-type applies only to workers and peers: remove it for a server")
    file = read_config_file(config)
    members = file.get("nodes" if role == "peer" else "workers") or []
    ids = [member.get("id") for member in members if isinstance(member, dict)]
    if id is not None and id not in ids:
        raise SpecError(f"no id {id} among the nodes of the file: it has {', '.join(map(str, ids)) or 'none'}")
    overrides = [f"data.root={data_root}"]
    if not isinstance(file.get("data"), dict) or "name" not in file["data"]:
        overrides += choose_default_data(data_root)
    if keys is not None and role != "peer":  # stored certificates may have these names
        old = [worker for worker in ids if (keys / "trusted" / f"worker-{worker}.crt").exists()]
        overrides += [f"nodes.addresses.{worker}.name=worker-{worker}" for worker in old]
    if rounds is not None:
        overrides.append(f"federation.rounds={rounds}")
    if kind is not None:
        byzantine = {member["id"] for member in members if member.get("type") == "byzantine"} - {id}
        byzantine.update([id] if kind == "byzantine" else [])
        overrides.append(f"nodes.byzantine={sorted(byzantine)}")
    node_id = "server" if id is None else str(id)
    with open_node_log(node_id, err=as_json) as log:
        run_node(config, node_id, overrides, keys, plain, as_json, log)
