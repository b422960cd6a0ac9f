"""Marks the tests of a known fault: before Python 3.11.3, `asyncio.timeout` raises no TimeoutError in a cancelled task.

`Rpc._cancel_request` relies on that error. The marked tests would hang there, so they do not run.
"""

import sys

import pytest

needs_timeout_in_cancelled_task = pytest.mark.xfail(
    sys.version_info < (3, 11, 3), reason="Rpc misses the timeout of a cancellation before Python 3.11.3", run=False
)
