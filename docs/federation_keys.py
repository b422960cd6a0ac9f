"""The directive `federation-keys`: the keys of a federation's file as tables, from the structs that read it."""

from __future__ import annotations

from typing import Any

from docutils.nodes import Node
from sphinx.util.docutils import SphinxDirective

from byzflow.config.key_table import describe_keys


class FederationKeys(SphinxDirective):
    """`{federation-keys}`: a table of all keys, in place of the text in the source."""

    has_content = True

    def run(self) -> list[Node]:
        """One row a key."""
        lines = ["| key | meaning | type and range |", "|---|---|---|"]
        for row in describe_keys():
            key, kind, _, meaning = (cell.replace("|", "\\|") for cell in row)
            lines.append(f"| `{key}` | {meaning} | {kind} |")
        return self.parse_text_to_nodes("\n".join(lines))


def setup(app: Any) -> dict[str, bool]:
    """Register the directive."""
    app.add_directive("federation-keys", FederationKeys)
    return {"parallel_read_safe": True}
