"""The names of the releases, and `FOLDER`, which holds an unpacked copy of their records."""

from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

from tests.released.archives import make_unpacked_copy

ROOT = Path(__file__).parents[2]
PACKED = ROOT / "tests" / "data" / "released"
FOLDER = make_unpacked_copy(PACKED, ROOT / "build" / "released")
RELEASES = sorted(path.name for path in FOLDER.iterdir() if path.is_dir() and path.name != "__pycache__")
LATEST_RELEASE = max((name for name in RELEASES if "." in name), key=lambda name: [*map(int, name.split("."))])


def import_program(file: Path) -> ModuleType:
    """Import a Python file by its path."""
    spec = spec_from_file_location(f"released_{file.parent.name}_{file.stem}", file)
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


if __name__ == "__main__":
    print(FOLDER)
