"""A mock of the metadata addresses of clouds, which Ray asks at its start. It refuses and counts the requests."""

import os
from collections.abc import Mapping
from pathlib import Path

SITE = str(Path(__file__).with_name("site"))


def make_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that put the mock into the processes of this environment."""
    paths = [path for path in environment.get("PYTHONPATH", "").split(os.pathsep) if path not in ("", SITE)]
    return {"PYTHONPATH": os.pathsep.join([SITE, *paths]), "TPU_VISIBLE_CHIPS": ""}  # Ray asks Google about TPUs


def protect_children() -> None:
    """Put the mock into each cluster that this process or its children start."""
    os.environ.update(make_variables(os.environ))


class MetadataMock:
    """The requests of all Python processes that have `variables`. Their home is a new, empty folder."""

    def __init__(self, folder: Path, environment: Mapping[str, str] = os.environ) -> None:
        self.home, self._log = folder / "home", folder / "metadata.log"
        self.home.mkdir()
        self._log.touch()
        self.variables = make_variables(environment) | {
            "HOME": str(self.home),
            "PYTHONUSERBASE": environment.get("PYTHONUSERBASE", str(Path.home() / ".local")),
            "METADATA_MOCK_LOG": str(self._log),
        }

    def name_no_cloud(self) -> None:
        """Write the file that SECURITY.md advises for a cluster that byzflow does not start."""
        (self.home / "ray_bootstrap_config.yaml").write_text("{}\n")

    def list_requests(self) -> list[str]:
        """Return the host of each request so far."""
        return self._read_log("request")

    def has_watched(self, script: str) -> bool:
        """Return whether the mock was in a process whose command has this text."""
        return any(script in command for command in self._read_log("process"))

    def _read_log(self, kind: str) -> list[str]:
        lines = (line.partition(" ") for line in self._log.read_text().splitlines())
        return [text[1:-1] for first, _, text in lines if first == kind]
