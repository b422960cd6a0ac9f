"""Names of messages in earlier releases."""

from __future__ import annotations

from typing import Any

from byzflow.common.deprecation import warn_of_attribute


class Message:
    """Old attributes of `byzflow.graph.Message`."""

    @property
    def message_type(self) -> str:
        return str(warn_of_attribute(self, "message_type", "type").type)

    @property
    def payload(self) -> Any:
        return warn_of_attribute(self, "payload", "value").value
