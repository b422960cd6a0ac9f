"""What it ran on: processor, memory, versions, and the path that byzflow's kernels take."""

import os
import platform
from importlib.metadata import PackageNotFoundError, distributions, version
from pathlib import Path
from typing import Any

from tests.operators import peers


def describe(threads: int) -> dict[str, Any]:
    """The machine and the versions of everything that takes part."""
    from byzflow.engine.passes.with_c import kernels

    return {
        "processor": _processor(),
        "cores": os.cpu_count(),
        "last_level_cache": _read("/sys/devices/system/cpu/cpu0/cache/index3/size"),
        "memory_gib": round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30, 1),
        "system": f"{platform.system()} {'.'.join(platform.release().split('.')[:2])} {platform.machine()}",
        "python": platform.python_version(),
        "kernels": kernels.describe_kernels(),
        "threads": threads,
        "load_before": round(os.getloadavg()[0], 2),
        "versions": _versions(),
    }


def _versions() -> dict[str, str]:
    found = {}
    for name in ("byzflow", "torch", "numpy", "scipy", "flwr"):
        try:
            found[name] = version(name)
        except PackageNotFoundError:
            found[name] = "absent"
    there = {each.name.lower(): each.version for each in distributions(path=[str(peers.FOLDER)])}
    return found | {name: there.get(name, "absent") for name in peers.PINS}


def _processor() -> str:
    lines = (line.partition(":") for line in (_read("/proc/cpuinfo") or "").splitlines())
    fields = {key.strip(): value.strip() for key, _, value in lines}
    return name_processor(fields) or platform.processor() or platform.machine()


def name_processor(fields: dict[str, str]) -> str:
    """Return the name in these fields of /proc/cpuinfo, with the generation, which a virtual machine's name hides."""
    name, family, model = (fields.get(key, "") for key in ("model name", "cpu family", "model"))
    if not (name and family.isdigit() and model.isdigit()):
        return name
    generation = ""
    if fields.get("vendor_id") == "AuthenticAMD" and family == "25":
        generation = "Zen 4, " if int(model) >> 4 in (0x1, 0x6, 0x7, 0xA) else "Zen 3, "
    return f"{name} ({generation}family {family}, model {model})"


def _read(path: str) -> str | None:
    try:
        return Path(path).read_text().strip()
    except OSError:
        return None
