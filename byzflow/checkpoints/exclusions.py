"""The nodes that a stored run excludes. A resume must exclude them again, or readmit them.

A file has each node's id, and a digest of its name, which identifies the site under a new id. The name itself would
outlast the site's withdrawal.
"""

import hashlib
from collections.abc import Collection, Iterable, Mapping
from logging import getLogger

from byzflow.errors import FederationError, SpecError
from byzflow.verdicts.recovery import format_exclusion
from byzflow.verdicts.rounds import FLOWER

EXCLUDED = "excluded_nodes"
"""The key of `describe_exclusions` in a stored state."""
FLOWER_ADVICE = (
    ". A run-config takes only keys that pyproject.toml has. If ids change at each start, as in a simulation, the old "
    "one keeps nobody out: restore the setting that finds the new one, such as excluded-partitions"
)


def describe_exclusions(nodes: Iterable[str], names: Mapping[str, str]) -> dict[str, str]:
    return {node: _hash_name(names[node]) if node in names else "" for node in nodes}


def check_readmit(readmit: Iterable[object], excluded: Collection[object]) -> None:
    for node in readmit:
        if node in excluded:
            raise SpecError(f"node {node} is in readmit and in exclude_nodes: remove it from one of them")


def check_exclusions(
    file: object,
    stored: Mapping[str, str],
    excluded: Collection[str],
    readmit: Collection[str],
    names: Mapping[str, str],
    server: str,
) -> None:
    """Raise FederationError if a site that the file excludes is neither in `excluded` nor in `readmit`."""
    named_nodes = {_hash_name(name): node for node, name in names.items()}
    lacking: list[str] = []
    for stored_id, digest in stored.items():
        node = stored_id if stored_id in names else named_nodes.get(digest, stored_id)
        if node in excluded:
            continue
        if node in readmit or stored_id in readmit:
            getLogger("flwr" if server == FLOWER else "byzflow").warning(
                "node %s is readmitted, and trains again", node
            )
        elif node not in lacking:
            lacking.append(node)
    if lacking:
        raise FederationError(
            f"{file} excludes node {', '.join(lacking)}, which exclude_nodes lacks. To keep it out, pass "
            f"{_format_option('exclude_nodes', [*excluded, *lacking], server)}. To let it train again, pass "
            f"{_format_option('readmit', [*readmit, *lacking], server)}{FLOWER_ADVICE if server == FLOWER else ''}"
        )


def _format_option(option: str, nodes: list[str], server: str) -> str:
    are_numbers = all(node.isdecimal() for node in nodes)  # the clients of Flower's older API may have other ids
    setting = format_exclusion(nodes if are_numbers else list(map(repr, nodes)), server)
    setting = setting.replace("exclude_nodes", option, 1)
    if server == FLOWER and are_numbers:
        setting += f' (in a run-config: robust-{option.replace("_", "-")}="{",".join(nodes)}")'
    return setting


def _hash_name(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()[:16]
