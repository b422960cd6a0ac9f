"""The detailed pages that Sphinx builds: one for each operator, each command and each public class or function.

They are written into `docs/operators`, `docs/commands` and `docs/api` before Sphinx looks for pages, and only where
they changed. The committed pages get their links to them while Sphinx reads them.
"""

import inspect
import re
from pathlib import Path
from typing import Any

import reference_tables

import byzflow
from byzflow.experiments.paper import read_references
from byzflow.registry.plugins import installed

FOLDERS = {"operators": "operators", "cli": "commands", "api": "api"}
"""The folder of detailed pages that lies below a committed page in the table of contents."""

WITH_PRIVATE_BASE = {"byzflow.federation.RoundReport", "byzflow_flower.Robust"}
"""The classes whose pages also show inherited members, because their base has no page."""

N, F = 20, 4
"""The participants and the malicious ones of every example: all installed operators are valid for them."""

REQUIRED = {
    "centered_clipping": "centered_clipping(tau=10)",
    "gas": "gas(rule=median)",
    "huber": "huber(threshold=10)",
    "layerwise": "layerwise(rule=median)",
    "monna": "monna(reference_index=0)",
    "mixture": "mixture(first=ipm, second=sign_flip)",
    "rlr": "rlr(threshold=4)",
    "sampled": "sampled(attack=ipm)",
    "switching": "switching(first=ipm, second=sign_flip)",
}
"""Examples of operators with parameters that have no default."""

EXTRAS = {
    "dyn_opt": 'against="krum"',
    "fltrust": "server=torch.randn(1000)",
    "hidden_vulnerability": 'against="krum"',
    "loss_selection": "server_loss=lambda update: update.square().mean()",
    "vetted_mean": "server_loss=lambda update: update.square().mean()",
    "model_replacement": f"own=torch.randn({F}, 1000)",
    "backdoor": f"own=torch.randn({F}, 1000)",
    "neurotoxin": f"own=torch.randn({F}, 1000)",
    "adaptive_backdoor": f"own=torch.randn({F}, 1000)",
    "one_answer": f"own=torch.randn({F}, 1000), descent=torch.randn({F}, 1000)",
    "small_arrays": f"own=torch.randn({F}, 1000), received=torch.randn(1000)",
    "covert_push": f"own=torch.randn({F}, 1000), received=torch.randn(1000)",
    "shape_search": 'against="krum"',
    "undo_progress": 'against="krum"',
    "undo_site": 'against="krum"',
    "opt_alie": 'against="krum"',
    "opt_ipm": 'against="krum"',
    "opt_mixture": 'against="krum"',
    "sparse_alie": 'against="cs_plus"',
    "sparse_ipm": 'against="cs_plus"',
    "spectral": f"fiedler=torch.randn({N - F})",
    "ubar": "losses=torch.rand(20)",
}
"""Further arguments of a call that an operator cannot do without."""


def example(one: dict[str, Any]) -> str:
    """Return a program that runs an operator."""
    spec = REQUIRED.get(one["name"], one["name"])
    extras = f", {EXTRAS[one['name']]}" if one["name"] in EXTRAS else ""
    if one["kind"] == "attack":
        rows, call = (
            f"honest = torch.randn({N - F}, 1000)",
            f'malicious = byzflow.attack("{spec}", honest, f={F}{extras})',
        )
    else:
        spec += " | mean" if one["kind"] == "pre-aggregator" else ""
        shape = "10, 100" if installed().find(one["name"]).operator.needs_matrices else "1000"
        rows, call = (
            f"updates = torch.randn({N}, {shape})",
            f'result = byzflow.aggregate("{spec}", updates, f={F}{extras})',
        )
    return f"import byzflow\nimport torch\n\n{rows}\n{call}\n"


def guarantee(one: dict[str, Any]) -> str:
    """Return the proven guarantee of an aggregator, in words."""
    spec = REQUIRED.get(one["name"], one["name"])
    theory = byzflow.theory(spec, n=N, f=F)
    said = []
    if theory.breakdown:
        said.append(f"For n = {N} and f = {F}, `byzflow theory` reports a breakdown point of {theory.breakdown:.0%}.")
        said.append("Bounds assume that at most f updates are malicious.")
    elif theory.breakdown == 0:
        said.append("It has no robustness guarantee.")
    if theory.kappa_upper is not None:
        said.append(
            f"With f = {F} of n = {N}, kappa is at most {theory.kappa_upper:.3g}; the best possible is "
            f"{theory.kappa_lower:.3g}. [Kappa](../start.md#proven-bounds) bounds the error."
        )
    note = theory.note[:1].upper() + theory.note[1:]
    return " ".join([*said, f"{note}." if note else ""]).strip() or "byzflow lists no proven bound."


def operator_page(one: dict[str, Any], papers: dict[str, str]) -> str:
    """Return the page of an operator."""
    summary, _, rest = one["text"].partition("\n\n")
    also = f" Also called {', '.join(f'`{alias}`' for alias in one['aliases'])}." if one["aliases"] else ""
    needs = f" Needs {one['needs']}." if one["needs"] and "Needs" not in summary else ""
    parts = [f"# {one['name']}", " ".join(summary.split()) + needs, f"Kind: {one['kind']}.{also}"]
    parts += ["```python\n" + example(one) + "```"]
    if one["parameters"]:
        rows = ["| parameter | values | default | meaning |", "|---|---|---|---|"]
        for each in one["parameters"]:
            cells = (
                f"`{each['name']}`",
                each["accepts"],
                f"`{each['default']}`" if each["default"] else "required",
                each["help"],
            )
            rows.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
        parts += ["## Parameters", "\n".join(rows)]
    if one["extras"]:
        parts.append(f"Keyword arguments: {', '.join(f'`{extra}`' for extra in one['extras'])}.")
    if one["kind"] == "aggregator":
        parts += ["## Guarantee", guarantee(one)]
    if rest:
        parts += ["## Notes", re.sub(r"(?<![<(])(https?://[^\s,;]+?)(?=[.,;]?(\s|$))", r"<\1>", rest)]
    if one["paper"]:
        parts += ["## Paper", f"<{one['paper']}>"]
        parts += [f"```bibtex\n{papers[one['paper']]}\n```"] if one["paper"] in papers else []
    return "\n\n".join(parts) + "\n"


def name_page(name: str) -> str:
    """Return the page of a public class or function, which autodoc fills."""
    module, _, last = name.rpartition(".")
    kind = "class" if inspect.isclass(reference_tables.resolve_name(name)) else "function"
    options = "   :inherited-members:\n" if name in WITH_PRIVATE_BASE else ""
    return f"{last}\n{'=' * len(last)}\n\n.. currentmodule:: {module}\n\n.. auto{kind}:: {last}\n{options}"


def write_pages(app: Any) -> None:
    """Write the detailed pages, and remove those of things that are gone."""
    papers = read_references()
    pages = {f"operators/{one['name']}.md": operator_page(one, papers) for one in reference_tables.list_operators()}
    for name, command in reference_tables.load_commands().items():
        pages[f"commands/{name}.md"] = "\n\n".join(reference_tables.format_command(f"byzflow {name}", command, 1))
    for name in filter(reference_tables.has_page, reference_tables.list_public_names()):
        pages[f"api/{name}.rst"] = name_page(name)
    for folder in FOLDERS.values():
        Path(app.srcdir, folder).mkdir(exist_ok=True)
        for old in Path(app.srcdir, folder).iterdir():
            if f"{folder}/{old.name}" not in pages:
                old.unlink()
    for name, text in pages.items():
        path = Path(app.srcdir, name)
        if not path.exists() or path.read_text(encoding="utf-8") != text:
            path.write_text(text, encoding="utf-8")


def link_pages(app: Any, page: str, source: list[str]) -> None:
    """Give a committed page its links to the detailed pages."""
    if page in reference_tables.PAGES:
        source[0] = reference_tables.fill_parts(source[0], linked=True)
    if page in FOLDERS:
        source[0] += f"\n```{{toctree}}\n:hidden:\n:glob:\n\n{FOLDERS[page]}/*\n```\n"


def setup(app: Any) -> dict[str, bool]:
    """Write the pages before Sphinx looks for them, and link them."""
    app.connect("builder-inited", write_pages)
    app.connect("source-read", link_pages)
    return {"parallel_read_safe": True}
