"""Tell sites apart in a report: join the ids of a Flower client that has restarted, and find a site by its name.

An id such as "client-id=3" is self-reported. So the advice on whom to exclude never reads joined rounds.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

from byzflow.common.text.name_lists import join_names
from byzflow.common.text.terminal import quote_argument
from byzflow.errors import SpecError, sanitize_line
from byzflow.verdicts.participants import collect_claims, is_size_claim
from byzflow.verdicts.rounds import Round, rename_tables

MAX_LISTED_SITES = 12


def collect_reported_ids(rounds: Sequence[Round]) -> dict[str, str]:
    """Return the id that each client without a name has last reported, as KEY=VALUE."""
    claims = {name: claim for round in rounds for name, claim in round.claims.items() if not is_size_claim(claim)}
    return {name: claim for name, claim in claims.items() if name.removeprefix("node ").isdecimal()}


def join_reported_ids(rounds: Sequence[Round]) -> list[Round]:
    """Return the rounds with the latest node id for each client that has kept its self-reported id.

    Nodes are joined only if each one first connected after the last round of the one before. Nodes that share an id at
    the same time are different sites, also if they were never sampled together.
    """
    namesakes = defaultdict[str, list[str]](list)
    for name, reported_id in collect_reported_ids(rounds).items():
        namesakes[reported_id].append(name)
    groups = [names for names in namesakes.values() if len(names) > 1]
    if not groups:
        return list(rounds)
    last = {name: round.number for round in rounds for name in round.participants}
    connected = {name: round.number for round in reversed(rounds) for name in round.joined}
    changes: dict[str, str] = {}
    for names in groups:
        names.sort(key=lambda name: connected.get(name, 0))
        if all(last.get(earlier, 0) < connected.get(later, 0) for earlier, later in pairwise(names)):
            changes |= dict.fromkeys(names[:-1], names[-1])
    return [replace(round, **rename_tables(round, changes, changes)) for round in rounds]


def select_site(rounds: Sequence[Round], query: str) -> tuple[str, Sequence[Round]]:
    """Return a participant, and the rounds in which it has that name. Raises SpecError unless exactly one matches.

    The server's names and node ids come first. They select one node, so no client gets the rounds of another by
    reporting its id. A self-reported id, with or without its key, selects all the nodes that it joins.
    """
    names = dict.fromkeys(name for round in rounds for name in round.participants)
    named_ids = {node: name for round in rounds for name, node in round.node_ids.items()}
    node = query.removeprefix("node ").removeprefix("node-")
    for name in query, named_ids.get(node), f"node {node}":
        if name is not None and name in names:
            return name, rounds
    joined = join_reported_ids(rounds)
    matches = [name for name, reported in collect_reported_ids(joined).items() if query in list_spellings(reported)]
    if len(matches) == 1:
        return matches[0], joined
    if matches:
        nodes = join_names(matches, MAX_LISTED_SITES)
        raise SpecError(f"--site {query!r} is self-reported by {len(matches)} nodes: pass one of {nodes}")
    claims = collect_claims(joined)
    sites = dict.fromkeys(name for round in joined for name in round.participants)
    listed = join_names([f"{name} ({claims[name]})" if name in claims else name for name in sites], MAX_LISTED_SITES)
    raise SpecError(sanitize_line(f"--site {query!r} is no participant of this run: pass one of {listed}", 1000))


def describe_other_ids(rounds: Sequence[Round], site: str) -> str:
    """Return how to add the rounds of the nodes that the verdict joins with this one; "" if there are none."""
    reported = collect_reported_ids(rounds)
    namesakes = [name for name in reported if reported[name] == reported.get(site)]
    if len(namesakes) < 2 or len(collect_reported_ids(join_reported_ids(rounds)).keys() & namesakes) > 1:
        return ""
    option = f"--site {quote_argument(reported[site])}"
    return sanitize_line(f"the page has only {site}; if you trust its self-reported id, {option} adds its other nodes")


def list_spellings(reported_id: str) -> list[str]:
    key, _, value = reported_id.partition("=")
    text = value.strip("'\"")
    return [reported_id, f"{key}={text}", text]
