"""The look that all pages, tables and figures share. It imports no torch, so the page of one run is written at once."""

from html import escape

from byzflow.common.metric_names import RECALL, get_base_name, is_unit_interval_metric

COLOURS = ("#d55e00", "#0072b2", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#222222")
"""Okabe and Ito's colours, which colour-blind readers tell apart."""
LABELS = {
    "balanced_accuracy": "balanced accuracy", "auc": "AUC", "r2": "R²", "rmse": "RMSE", "mae": "MAE",
    "attack_success": "success of the attack",
}  # fmt: skip
STYLE = """
body { font: 15px/1.45 system-ui, sans-serif; color: #1a1a1a; background: #fff; margin: 2rem auto; max-width: 76rem;
  padding: 0 1rem }
h1 { font-size: 1.5rem; margin-bottom: .2rem } h2 { font-size: 1.1rem; margin: 2rem 0 .6rem }
.maps, .curves { display: flex; flex-wrap: wrap; gap: 1.5rem 2.5rem } .curves { gap: 1rem 1.5rem }
.maps > * { max-width: 100%; overflow-x: auto } svg { max-width: 100% } pre { overflow-x: auto }
table { border-collapse: separate; border-spacing: 2px }
caption { font-weight: 600; text-align: left; padding: .3rem 2px }
th { font-weight: 500; padding: .3rem .6rem; text-align: right } thead th { text-align: center }
td { padding: .45rem .7rem; text-align: center; font-variant-numeric: tabular-nums; min-width: 5.2rem }
td small { display: block; font-size: .72rem; opacity: .85 } td.open { color: #777; border: 1px dashed #bbb }
figure { margin: 0 } figcaption, .key { font-size: .85rem } .key span { margin-right: 1.2rem; white-space: nowrap }
svg text { font: 10px system-ui, sans-serif; fill: #555 } .bad { color: #a33b00 }
.verdict { border-left: 4px solid #0072b2; background: #f4f7fa; padding: .3rem 1rem; overflow-wrap: anywhere }
.verdict.findings { border-color: #d55e00; background: #fdf5ef } .verdict p { margin: .4rem 0 }
.verdict table { border-collapse: collapse; margin: .8rem 0; display: block; overflow-x: auto; overflow-wrap: normal }
.verdict :is(th, td) { text-align: left; vertical-align: top; padding: .4rem .7rem; border-bottom: 1px solid #ccc }
.verdict th { font-weight: 600 } .verdict td::first-letter { text-transform: uppercase }
.shares { overflow-x: auto } .shares svg { max-width: none } .shares text { font-size: 12px }
.rounds { border-collapse: collapse } .rounds :is(th, td) { text-align: left; padding: .25rem .7rem; min-width: 0;
  border-bottom: 1px solid #ddd; white-space: nowrap } .rounds td:nth-of-type(3) { white-space: normal }
.rounds td small { display: inline; margin-left: .4rem }
summary { cursor: pointer; padding: .2rem 0 } details .maps { margin: .4rem 0 1rem }
@media print { body { margin: 0; max-width: none } }
"""


def render_head(title: str) -> str:
    """Return the beginning of each page that byzflow writes, up to its title."""
    return (
        '<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">'
        f"<title>{escape(title)}</title><style>{STYLE}</style><h1>{escape(title)}</h1>"
    )


def has_unit(metric: str) -> bool:
    """Return whether a metric is neither a share nor R², so that it has no fixed range."""
    return not is_unit_interval_metric(metric) and get_base_name(metric) not in ("r2", "validation")


def format_metric(metric: str) -> str:
    if metric.startswith(RECALL):
        return f"recall of class {metric.removeprefix(RECALL)}"
    return LABELS.get(metric, metric)


def pick_colours(value: float) -> tuple[str, str]:
    """Return the colour of an accuracy, from light for 0 to dark blue for 1, and that of text on it."""
    light, dark = (0xF4, 0xF7, 0xFB), (0x0B, 0x4F, 0x93)
    share = min(1.0, max(0.0, value))
    mixed = (round(low + (high - low) * share) for low, high in zip(light, dark, strict=True))
    return "#" + "".join(f"{channel:02x}" for channel in mixed), "#ffffff" if share > 0.55 else "#1a1a1a"
