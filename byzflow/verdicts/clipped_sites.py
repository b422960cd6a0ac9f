"""The sites whose updates have been mostly clipped away since their first round, and the settings that end that.

No rule tells new data from a fault that began in round 1. So the owner gets both settings, and must check the site.
"""

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from byzflow.common.text.name_lists import join_names
from byzflow.common.text.terminal import quote_argument
from byzflow.verdicts.costs import LARGE_SITES, MIN_LARGE_RATIO
from byzflow.verdicts.hosts import PEER, SERVER
from byzflow.verdicts.recovery import format_exclusion
from byzflow.verdicts.rounds import MAX_LOW_SHARE, NODE, Round, name_node

MAX_NORM_PER_SIZE = 3.5  # with momentum, a norm grows faster than the number of steps
MAX_LISTED_SIZES = 100
MAX_LOGGED_SITES = 10  # the verdict has all
RECENT_ROUNDS = 100  # the log reads no more, so its time stays linear in the rounds


class ClippedSite(NamedTuple):
    """The first three are those of `Basis["norms"]`. The others are its mean share and its latest one."""

    norm: float
    ratio: float
    size: float
    share: float
    latest_share: float

    def is_explained_by_size(self, last: Round) -> bool:
        return not last.sizes and self.size >= MIN_LARGE_RATIO and self.ratio <= MAX_NORM_PER_SIZE * self.size


def find_clipped_sites(rounds: Sequence[Round]) -> dict[str, ClippedSite]:
    """Return those on which the owner has not decided."""
    last = rounds[-1]
    decided = {*(last.trusted or ()), *last.set_aside}
    norms = {name: figures for round in rounds for name, figures in round.norms.items() if name not in decided}
    if not norms:
        return {}
    all_shares = [round.compute_shares() for round in rounds]
    sites = {}
    for name, (norm, ratio, size) in norms.items():
        own = [shares[name] for shares in all_shares if name in shares]
        if own and fmean(own) < MAX_LOW_SHARE:
            sites[name] = ClippedSite(norm, ratio, size, fmean(own), own[-1])
    return sites


def list_new_clipped(rounds: Sequence[Round], logged: set[str]) -> list[str]:
    """Return the warnings for the sites that have just sent their third long update, and add them to `logged`."""
    last = rounds[-1]
    if sum(key.startswith("clipped ") for key in logged) >= MAX_LOGGED_SITES:
        return []
    sites = find_clipped_sites(rounds)
    sites = {name: sites[name] for name in last.norms if name in sites and sites[name].latest_share < MAX_LOW_SHARE}
    logged.update(f"clipped {name}" for name in sites)
    large = {name: site for name, site in sites.items() if site.is_explained_by_size(last)}
    others = {name: site for name, site in sites.items() if name not in large}
    lines = []
    if large and LARGE_SITES not in logged:
        logged.add(LARGE_SITES)
        lines.append(f"{_describe_shares(large)} {_advise_on_sizes(rounds)}")
    if others:
        others = dict(list(others.items())[:MAX_LOGGED_SITES])
        lines.append(f"{_describe_shares(others)} {advise_on_trust(others, rounds)}")
    return lines


def _describe_shares(sites: Mapping[str, ClippedSite]) -> str:
    shares = join_names((f"{name} ({site.share:.0%} is used)" for name, site in sites.items()), MAX_LOGGED_SITES)
    return f"the updates of {shares} have been mostly clipped away since the first one."


def _advise_on_sizes(rounds: Sequence[Round]) -> str:
    text = "The reported numbers of examples explain that. Verify them, since a site may lie, and"
    examples = {_format_id(name, round): count for round in rounds for name, count in round.examples.items()}
    if not 0 < len(examples) <= MAX_LISTED_SIZES:
        return f"{text} declare them as sizes, or as nodes.sizes in a config file."
    text += f" pass sizes={{{', '.join(f'{node}: {count:.12g}' for node, count in examples.items())}}}."
    is_sampled = len(examples) > len(rounds[-1].examples)
    return f"{text} Add each site that has not replied yet." if is_sampled else text


def advise_on_trust(sites: Mapping[str, ClippedSite], rounds: Sequence[Round]) -> str:
    """Return both settings. A site has chosen its norm, so the text says what that admits."""
    last = rounds[-1]
    host = next(round.basis.get("host") for round in reversed(rounds) if round.norms)
    norms = {_format_id(name, last): f"{site.norm:.3g}" for name, site in sites.items()}
    trust = f"trusted_nodes={{{', '.join(f'{node}: {norm}' for node, norm in norms.items())}}}"
    pairs = (f"{_format_key(name, last)}={site.norm:.3g}" for name, site in sites.items())
    table = f"federation.trusted_nodes={{{','.join(pairs)}}}"
    if last.server == NODE:
        trust = f"--set {quote_argument(table)}"
    elif host == PEER.name:
        trust += " at all peers"
    elif not host:
        trust += f" (for a config file, --set {quote_argument(table)})"
    if last.trusted:
        trust += " beside the present ones"
    exclusion = "leave them out of the run"
    if last.server:
        exclusion = f"pass {format_exclusion([*map(last.get_node_id, last.set_aside), *norms], last.server)}"
    elif host == SERVER.name:
        exclusion = f"call {' and '.join(f'updates.pop({node})' for node in norms)} before aggregate"
    ratio = f"{'up to ' if len(sites) > 1 else ''}{max(site.ratio for site in sites.values()):,g}"
    subject = "A clipped site"
    is_simulation = not (host or last.server)
    has_sizes = bool(last.examples or last.sizes)
    if not is_simulation and not has_sizes:  # only a simulation knows them by itself
        subject = "If a clipped site has many more examples, declare the sizes. Otherwise it"
    return (
        f"{subject} has either new data or a fault, so check its data and code. For healthy sites only, pass {trust}: "
        f"their own updates set that norm, {ratio} times the others'. A trusted site can insert a backdoor. "
        f"For faulty sites, {exclusion}."
    )


def _format_key(name: str, round: Round) -> str:
    """Return a node's key in a config file. A simulation refuses the id of a site that its data name."""
    node = round.get_node_id(name)
    is_shortened = name.endswith("+...")
    if round.server == NODE or name == name_node(node) or is_shortened:
        return node
    return repr(f"site {name}" if name.isdecimal() else name)


def _format_id(name: str, round: Round) -> str:
    """Return a node's id as Python code. A sender of a `RobustServer` may be a text, which is then its name."""
    node = round.get_node_id(name)
    is_number = node.isdecimal() or round.is_from_flower
    if is_number and node != name:
        return node
    return repr(node)
