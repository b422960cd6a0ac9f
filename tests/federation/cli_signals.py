"""Send a signal to a command that runs in this process."""

import os
import threading
from collections.abc import Callable
from typing import Any

from click.testing import CliRunner, Result

from byzflow.cli import group
from tests.federation.remote_runs import (
    block_until,
)


def invoke_cli_with_signal(*command: Any, when: Callable[[], Any], signals: int) -> Result:
    """Run a command in this process, and send it the signal once `when()` is true."""

    has_ended = threading.Event()

    def send_signal_when_due() -> None:
        block_until(lambda: when() or has_ended.is_set())
        if not has_ended.is_set():
            os.kill(os.getpid(), signals)

    sending = threading.Thread(target=send_signal_when_due, daemon=True)
    sending.start()
    try:
        return CliRunner().invoke(group, list(map(str, command)))
    finally:
        has_ended.set()
        sending.join()
