"""`byzflow new flower-app`: what it writes runs, and a wrong name is one line."""

import re
import sys
import tomllib
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner, Result
from flwr.app import Context, RecordDict
from safetensors.torch import save_file

from byzflow.cli import group
from byzflow.errors import ByzflowError
from byzflow_flower import LocalGrid
from byzflow_flower.cli.new_app import write_app
from tests.flower_home import CAN_FIND_PROCESSES, open_flower_home, read_last_run, run_flwr


def invoke_new_app(*arguments: str) -> Result:
    """`byzflow new flower-app ARGUMENTS`, in this process."""
    return CliRunner().invoke(group, ["new", "flower-app", *arguments])


@pytest.fixture
def working_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_it_writes_flowers_layout_under_the_name_given(working_folder: Path) -> None:
    result = invoke_new_app("My_first-app")
    assert result.exit_code == 0, result.output
    assert "cd My_first-app" in result.stdout
    app = working_folder / "My_first-app"
    modules = [f"my_first_app/{name}.py" for name in ("__init__", "client_app", "partitions", "server_app", "task")]
    assert sorted(str(path.relative_to(app)) for path in app.rglob("*") if path.is_file()) == sorted(
        ["README.md", "pyproject.toml", *modules]
    )
    for file in app.rglob("*.*"):
        assert "byzflow-app" not in file.read_text()
        assert "byzflow_app" not in file.read_text()
    project = tomllib.loads((app / "pyproject.toml").read_text())
    assert project["project"]["name"] == "my-first-app"
    assert project["tool"]["flwr"]["app"]["components"] == {
        "serverapp": "my_first_app.server_app:app",
        "clientapp": "my_first_app.client_app:app",
    }


@pytest.mark.sweep(quick=7)
@pytest.mark.parametrize(
    "name", ["../up", "a/b", "", "1st", "a--b", "-a", "a b", "ä", "a.b", "a" * 61, "torch", "Json", "class"]
)
def test_a_bad_name_is_one_line_and_writes_nothing(name: str, working_folder: Path) -> None:
    result = invoke_new_app("--", name)
    assert (result.exit_code, result.stdout) == (2, "")
    assert len(result.stderr.splitlines()) == 1, result.stderr
    assert result.stderr.startswith("byzflow: ")
    assert not list(working_folder.iterdir())


def test_an_existing_folder_is_not_overwritten(working_folder: Path) -> None:
    (working_folder / "mine").write_text("precious")
    result = invoke_new_app("mine")
    assert (result.exit_code, result.stdout) == (2, "")
    assert re.fullmatch(r"byzflow: .*mine.*exists.*\n", result.stderr)
    assert (working_folder / "mine").read_text() == "precious"
    with pytest.raises(ByzflowError, match="cannot write"):
        write_app("app", working_folder / "nowhere")


@pytest.fixture
def generated_package_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The name of a generated package that can be imported."""
    write_app("generated-app", tmp_path)
    monkeypatch.syspath_prepend(tmp_path / "generated-app")
    yield "generated_app"
    for module in [name for name in sys.modules if name.partition(".")[0] == "generated_app"]:
        del sys.modules[module]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("more", "learns"), [({}, True), ({"aggregator": "median"}, True), ({"validate": False}, True), ({"f": 0}, False)]
)
def test_the_app_learns_under_attack_unless_its_defence_is_taken_away(
    generated_package_name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture, more: dict[str, int], learns: bool
) -> None:
    config = tomllib.loads((tmp_path / "generated-app" / "pyproject.toml").read_text())["tool"]["flwr"]["app"]["config"]
    config |= {"attack": "sign_flip(scale=8)", "num-server-rounds": 2, "learning-rate": 0.2} | more
    torch.manual_seed(0)
    client = import_module(f"{generated_package_name}.client_app").app
    server = import_module(f"{generated_package_name}.server_app")
    grid = LocalGrid(dict.fromkeys(range(7), client), run_config=config)
    with caplog.at_level("INFO", "flwr"):
        server.app(grid, Context(1, 1, {}, RecordDict(), config))
    accuracies = [record.args["accuracy"] for record in caplog.records if "└──> MetricRecord" in record.msg]
    assert len(accuracies) == 2
    assert (accuracies[-1] > 0.4) is learns


def test_the_server_reads_its_validation_data_from_outside_the_app(generated_package_name: str, tmp_path: Path) -> None:
    load_validation = import_module(f"{generated_package_name}.server_app").load_validation
    save_file({"x": torch.ones(3, 64).double(), "y": torch.tensor([7, 8, 9])}, tmp_path / "secret.safetensors")
    x, y = load_validation(str(tmp_path / "secret.safetensors"))
    assert (x.dtype, y.tolist()) == (torch.float32, [7, 8, 9])
    with pytest.raises(ByzflowError, match="outside the app"):
        load_validation("secret.safetensors")


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.skipif(not CAN_FIND_PROCESSES, reason="finds what Flower left running in /proc")
def test_flwr_run_runs_it(tmp_path: Path) -> None:
    write_app("generated-app", tmp_path)
    app = tmp_path / "generated-app"
    with open_flower_home() as home:
        log = run_flwr(
            *("run", ".", "local", "--stream"),
            *("--federation-config", "num-supernodes=5 client-resources-num-cpus=1"),
            *("--run-config", "attack='wrong_keys' num-server-rounds=2"),
            home=home,
            app=app,
        )
        assert read_last_run(home, app)["status"] == "finished:completed", log
    assert log.count("rejected: other keys than sent") == 2  # once for each attacker
    assert "Verdict of rounds 1 to 2: 2 of 5 participants" in log
