"""The workflow for GitHub checks all that `.ci/run` checks, and each Python that the package names."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]


@pytest.fixture
def ci_target_python_pairs():
    matrix = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]["test"]["strategy"]["matrix"]
    product = {(target, python) for target in matrix["target"] for python in matrix["python"]}
    return product | {(job["target"], job["python"]) for job in matrix["include"]}


def test_each_target_of_the_script_is_a_job(ci_target_python_pairs):
    commands = re.findall(r"^make (?:-j \d+ )?([a-z -]+)", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    assert {target.split()[0] for target, _ in ci_target_python_pairs} == set(" ".join(commands).split())


def test_each_folder_that_one_job_ignores_is_in_another(ci_target_python_pairs):
    targets = " ".join(target for target, _ in ci_target_python_pairs)
    ignored = re.findall(r"--ignore=(tests/\w+)", targets)
    assert ignored
    assert sorted(ignored) == sorted(re.findall(r"(?<!--ignore=)tests/\w+", targets))


def test_the_quick_tier_runs_on_each_python(ci_target_python_pairs):
    classifiers = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["classifiers"]
    versions = re.findall(r"Python :: (3\.\d+)", "\n".join(classifiers))
    assert {python for target, python in ci_target_python_pairs if target == "test"} == set(versions)


@pytest.mark.slow
@pytest.mark.weekly
def test_the_check_for_other_platforms_passes_here():
    subprocess.run([sys.executable, ROOT / "tests/packaging/check_platform.py"], check=True)
