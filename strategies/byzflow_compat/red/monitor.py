"""Measurements for Red's monitored federation."""

from __future__ import annotations

import time
from typing import Any

from byzflow.common.system import get_peak_memory
from byzflow.federation.federation import Federation


class Monitor:
    """Measurements of a federation and its process, now and since the monitor was created."""

    def __init__(self, federation: Federation) -> None:
        self.federation = federation
        self._start_time, self._start_cpu_time = time.perf_counter(), time.process_time()
        self._sent = federation.network.traffic.sent

    def collect_federation_metrics(self) -> dict[str, Any]:
        """Return active_nodes, resource_utilization and message_throughput.

        The utilization is the CPUs in use and the peak memory in bytes. The throughput is the number of messages sent,
        delivered and refused in total, and of those sent per second.
        """
        seconds = max(time.perf_counter() - self._start_time, 1e-9)
        traffic = self.federation.network.traffic
        return {
            "active_nodes": sum(not member.lost for member in self.federation.members.values()),
            "resource_utilization": {
                "cpus": (time.process_time() - self._start_cpu_time) / seconds,
                "memory": get_peak_memory(),
            },
            "message_throughput": {
                "sent": traffic.sent,
                "delivered": traffic.delivered,
                "refused": traffic.refused,
                "per_second": (traffic.sent - self._sent) / seconds,
            },
        }
