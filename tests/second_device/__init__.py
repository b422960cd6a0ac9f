"""A second device without hardware: it computes on the host, and refuses the calls that CUDA and NCCL refuse.

`device` registers it for the life of a process, `process_group` adds a backend, and `lightning` an accelerator.
"""

import os

SIMULATED_DEVICE = "second"
DEVICE = os.environ.get("BYZFLOW_TEST_DEVICE", "cpu")
"""The device of this run of the tests: "cpu", "second", or real hardware such as "cuda"."""
