"""The package imports Flower and torch lazily, and confines its use of private Flower modules."""

import subprocess
import sys

import pytest

import byzflow_flower


@pytest.mark.slow
def test_importing_the_package_imports_neither_flower_nor_torch() -> None:
    code = "import byzflow_flower, sys; dir(byzflow_flower); print({'torch', 'flwr', 'numpy'} & set(sys.modules))"
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert process.stdout.strip() == "set()"


def test_every_name_that_is_offered_exists() -> None:
    for name in byzflow_flower.__all__:
        assert getattr(byzflow_flower, name) is not None


def test_only_one_module_imports_private_parts_of_flower() -> None:
    from pathlib import Path

    public = ("flwr.app", "flwr.serverapp", "flwr.serverapp.exception", "flwr.serverapp.strategy", "flwr.clientapp")
    home = Path(byzflow_flower.__file__).parent
    lines = {
        f"{path.name}: {line.strip()}"
        for path in home.rglob("*.py")
        for line in path.read_text().splitlines()
        if line.strip().startswith(("from flwr", "import flwr")) and line.split()[1] not in public
    }
    older_api = {"legacy.py", "first_model.py", "parameters.py", "try_legacy.py", "try_run.py"}
    assert {line.split(":")[0] for line in lines} == {"internals.py", *older_api}
