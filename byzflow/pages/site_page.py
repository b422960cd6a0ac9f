"""The page of a run for one site, which its owner may see: it has no name, id or figure of another site.

The verdict's sentences quote medians, and a median is one site's figure. So this page words the evidence anew from its
source, and shows of the other sites only `compute_middle_mean`.
"""

import math
import re
from collections.abc import Mapping, Sequence
from statistics import fmean

from byzflow.errors import sanitize_line
from byzflow.pages.style import render_head
from byzflow.pages.verdict_page import draw_curve, escape_line, render_validation_loss
from byzflow.verdicts.evaluations import EXAMPLES
from byzflow.verdicts.evidence import DISAGREES, FILTERED, PREVALENCE, SENTENCES, Source, infer_source
from byzflow.verdicts.findings import join_texts, judge_participants
from byzflow.verdicts.identities import collect_reported_ids
from byzflow.verdicts.participants import (
    FAILED,
    KINDS,
    LOW_SHARE,
    MISSING,
    REJECTED,
    SERVED_BADLY,
    SUSPECT,
    UNUSUAL,
    capitalize,
    collect_usages,
    format_rounds,
)
from byzflow.verdicts.rounds import MIN_COMPARED_ROUNDS, Round
from byzflow.verdicts.verdict import BLIND_SPOTS, withdraw_accusations

MIN_OTHER_SITES = 5
MAX_METRICS = 6
COUNTS = (EXAMPLES, "samples")
OWN_RISE = re.compile(r"it raised the validation loss (by [\d.,]+% on average|in \d+ of its recent rounds)")
LABELS = "Check that the class numbers or targets mean the same as in the agreed schema, and sample some labels."
INPUTS = "Check the units, the order and the preprocessing of the inputs."
SETTINGS = "Check the learning rate and the number of local steps against the agreed values."
LOADING = "Check that the training code loads the received model, trains it, and sends the result."
CHANGES = "Check what changed at the site shortly before the first round with a finding: data, labels or code."
UNUSUAL_DATA = "If all is correct, tell the coordinator how the site's data differ, such as in their class shares."
SITE_EVIDENCE: dict[str, str] = {
    **{source.value: text for source, text in SENTENCES.items()},
    Source.AGREEMENT: DISAGREES,
    PREVALENCE: f"{DISAGREES}, as with other class shares or wrong labels",
    Source.VALIDATION: "it raised the validation loss",
    Source.PROGRESS: "its updates do not follow the others' progress",
    Source.NORM: "its updates are much larger than usual",
    Source.LOSS_RATIO: "it reports a much higher loss than usual",
    Source.OTHER: "it stood out in a test of the aggregator, whose details the coordinator has",
}
CHECKS_BY_SOURCE = {
    (Source.VALIDATION, Source.AGREEMENT, Source.PROGRESS, Source.LOSS_RATIO, Source.OTHER, PREVALENCE): (
        LABELS,
        INPUTS,
    ),
    (Source.NORM, Source.EXTREME_NORM, Source.CONCENTRATION, Source.DRIFT): (SETTINGS, INPUTS),
    (Source.ZERO, Source.STALE, Source.COPY): (LOADING,),
    (Source.LOSS_JUMP, Source.NEW_DIRECTION, Source.NORM_JUMP, Source.CONCENTRATION_JUMP): (CHANGES,),
}
CHECKS_BY_KIND = {
    SUSPECT: (LABELS, UNUSUAL_DATA),
    REJECTED: ("Fix the cause of each rejection, since the model learns nothing from a rejected update.",),
    FAILED: ("Look up the error in the site's own log.",),
    SERVED_BADLY: (LABELS, INPUTS, "Test the model on the site's data before you use it there."),
    LOW_SHARE: (LABELS, UNUSUAL_DATA),
    UNUSUAL: (UNUSUAL_DATA,),
    MISSING: ("Check the site's connection, and whether it trains in time and for all rounds.",),
}
MEANINGS = {
    SUSPECT: "The evidence of a fault was strong. Unusual data can look the same.",
    REJECTED: "Its update was malformed.",
    FAILED: "It raised an error.",
    SERVED_BADLY: "The model's results on its data are poor.",
    LOW_SHARE: "Its updates had under half of their usual weight.",
    UNUSUAL: "The evidence is weak, and honest sites often cause it too.",
    MISSING: "It sent no update in some rounds.",
}


def render_site_page(rounds: Sequence[Round], site: str) -> str:
    rounds = withdraw_accusations(rounds)
    reported_id = collect_reported_ids(rounds).get(site, "")
    title = f"{site} (self-reported: {reported_id})" if reported_id else site
    page = render_head(sanitize_line(f"Training report for {title}"))
    page += _render_findings(rounds, site)
    page += _render_shares(rounds, site)
    # A loss of unknown origin may be a validator's.
    if not any(round.basis.get("is_loss_of_sites", "loss" in round.basis) for round in rounds):
        page += render_validation_loss(rounds)
    return f"{page}{_render_rounds(rounds, site, reported_id)}</html>\n"


def compute_middle_mean(values: Mapping[str, float], site: str) -> float | None:
    """Return the mean of the other sites' values without the lowest and the highest quarter; None for fewer than 5."""
    others = sorted(value for name, value in values.items() if name != site and math.isfinite(value))
    if len(others) < MIN_OTHER_SITES:
        return None
    quarter = len(others) // 4
    middle = others[quarter:-quarter]
    return sum(value / len(middle) for value in middle)  # their sum may overflow


def _render_findings(rounds: Sequence[Round], site: str) -> str:
    by_kind, entries = judge_participants(rounds, None, has_protection_failed=False)
    gravest = [entry.kind for entry in entries if entry.participant == site]
    kinds = [kind for kind in dict.fromkeys([*gravest, *KINDS]) if site in by_kind[kind]]
    usage = collect_usages(rounds)[site]
    span = f"Rounds {rounds[0].number} to {rounds[-1].number}"
    use = usage.describe(None)
    lines = [f"The site took part in {format_rounds(usage.rounds + usage.lost)}."]
    if use:
        lines.append(f"Its update was {use}.")
    if not kinds:
        is_compared = usage.rounds >= MIN_COMPARED_ROUNDS and any(round.suspects is not None for round in rounds)
        lines.append(BLIND_SPOTS if is_compared else "Its updates were not compared often enough to show a fault.")
        return f'<div class="verdict"><p><b>{span}: no finding.</b></p><p>{" ".join(lines)}</p></div>'
    evidence = dict(filter(None, (_read_evidence(round, site) for round in rounds)))
    items = [f"<b>{kind}</b>: {escape_line(MEANINGS[kind])}" for kind in kinds]
    body = f"<p><b>{span}: {kinds[0]}.</b></p><p>{' '.join(lines)}</p>{_render_list(items)}"
    if evidence:
        body += f"<p>Evidence: {escape_line('; '.join(evidence.values()))}.</p>"
    elif usage.dropped and LOW_SHARE in kinds:
        body += "<p>Evidence: the validation loss was lower without its updates.</p>"
    checks = [check for sources, own in CHECKS_BY_SOURCE.items() if evidence.keys() & sources for check in own]
    checks += [check for kind in kinds for check in CHECKS_BY_KIND[kind]]
    checks = sorted(dict.fromkeys(checks), key=lambda check: check == UNUSUAL_DATA)
    steps = _render_list(list(map(escape_line, checks)))
    return f'<div class="verdict findings">{body}</div><h2>What to check</h2>{steps}'


def _read_evidence(round: Round, site: str) -> tuple[str, str] | None:
    """Return the source of a round's evidence on a sender, and a sentence without a figure of the others."""
    if site not in round.list_senders():
        return None
    texts = (reasons.get(site) for reasons in (round.suspects or {}, round.unusual, round.exclusions))
    text = join_texts("; ", *texts)
    if not text:
        return None
    if rise := OWN_RISE.search(text):
        return Source.VALIDATION, rise[0]
    if site in round.filtered:
        return Source.OTHER, f"a filter {FILTERED}"
    source = round.sources.get(site) or infer_source(text)
    if "times the median loss" in text:  # as a weak finding, it has no source of its own
        source = Source.LOSS_RATIO
    return source, SITE_EVIDENCE.get(source, SITE_EVIDENCE[Source.OTHER])


def _compute_share(round: Round, site: str) -> float | None:
    """Return the site's share, up to 1. A larger one tells the size of the sites that were left out."""
    if round.is_idle and site in round.list_senders():
        return 0.0
    share = round.compute_shares().get(site)
    return None if share is None else min(share, 1.0)


def _render_shares(rounds: Sequence[Round], site: str) -> str:
    shares = {round.number: share for round in rounds if (share := _compute_share(round, site)) is not None}
    if not shares:
        return ""
    meaning = "The site's weight in the result, divided by its weight in a plain mean. 1 is the full weight, or more."
    caption = f"weight: {fmean(shares.values()):.2f} on average"
    figure = f"<figure><figcaption>{caption}</figcaption>{draw_curve(shares, 1.0)}</figure>"
    return f"<h2>Weight by round</h2><p>{meaning}</p>{figure}"


def _collect_metrics(round: Round) -> dict[str, dict[str, float]]:
    """Return the self-reported values of a round, by metric and site."""
    metrics = {"training loss": dict(round.losses)}
    for name, values in {**round.sites, **round.evaluations}.items():
        for metric, value in values.items():
            metrics.setdefault(metric, {})[name] = value
    return metrics


def _render_rounds(rounds: Sequence[Round], site: str, reported_id: str) -> str:
    rounds = [round for round in rounds if site in (*round.participants, *round.evaluations, *round.departed)]
    tables = [_collect_metrics(round) for round in rounds]
    own = dict.fromkeys(metric for table in tables for metric, values in table.items() if site in values)
    metrics = [metric for metric in own if metric not in (*COUNTS, reported_id.partition("=")[0])][:MAX_METRICS]
    body = ""
    for round, table in zip(rounds, tables, strict=True):
        share = _compute_share(round, site)
        cells = ["" if share is None else f"{share:.2f}", *map(escape_line, _describe_round(round, site))]
        cells += [_format_metric(table.get(metric, {}), site) for metric in metrics]
        body += f"<tr><th>{round.number}</th>{''.join(f'<td>{cell}</td>' for cell in cells)}</tr>"
    heads = "".join(f"<th>{escape_line(title)}</th>" for title in ("round", "weight", "finding", "evidence", *metrics))
    text = ""
    if metrics:
        text = (
            "<p>The metrics are self-reported. <i>Others</i> is the mean of the other sites without the lowest and the "
            "highest quarter. It is shown only if at least five other sites have a value.</p>"
        )
    table_html = f'<table class="rounds"><thead><tr>{heads}</tr></thead><tbody>{body}</tbody></table>'
    return f'<h2>Findings by round</h2>{text}<div class="shares">{table_html}</div>'


def _describe_round(round: Round, site: str) -> tuple[str, str]:
    """Return the finding of a round, and its reason."""
    for kind, reasons in (REJECTED, round.rejected), (FAILED, round.failed), (MISSING, round.missing):
        if site in reasons:
            return kind, _withhold_other_sites(reasons[site], round, site)
    if site not in round.participants:
        return (MISSING, "It had disconnected") if site in round.departed else ("", "")
    _, evidence = _read_evidence(round, site) or ("", "")
    kind = ""
    if site in (round.suspects or ()):
        kind = SUSPECT
    elif site in round.unusual:
        kind = UNUSUAL
    state = "excluded" if site in round.exclusions else ""
    if round.is_idle:
        state = "the round took no step"
    return join_texts(", ", kind, state), capitalize(evidence)


def _withhold_other_sites(reason: str, round: Round, site: str) -> str:
    """Return the reason for a lost update, which describes the site's own reply or error, unless it names another."""
    others = {*round.participants, *round.node_ids, *(f"node {node}" for node in round.node_ids.values())}
    for name in others - {site, f"node {round.get_node_id(site)}"}:
        if re.search(rf"(?<!\w){re.escape(name).replace(re.escape(' '), '[ -]')}(?!\w)", reason):
            return "The coordinator has the reason"
    return capitalize(reason)


def _format_metric(values: Mapping[str, float], site: str) -> str:
    if site not in values:
        return ""
    others = compute_middle_mean(values, site)
    return f"{values[site]:.3g}" if others is None else f"{values[site]:.3g} <small>others {others:.3g}</small>"


def _render_list(items: Sequence[str]) -> str:
    return f"<ul>{''.join(f'<li>{item}</li>' for item in items)}</ul>"
