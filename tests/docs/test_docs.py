"""The documentation builds without a warning, and its examples run."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.docs.pages import PAGES, ROOT, find_code_blocks, list_shell_commands, run_page_examples, run_shell
from tests.preloaded import LIGHTNING, preloaded_python

DOCS = [page for page in PAGES if page.parent.name == "docs"]
PAGES_WITH_PYTHON = [page for page in DOCS if find_code_blocks(page.read_text(), "python", "pycon")]
COMMANDS = {command for page in DOCS for command in list_shell_commands(page)} - set(
    list_shell_commands(ROOT / "README.md")
)
TOP_SEARCH_RESULTS = {
    "custom aggregator": "plugins",
    "sweep over umpteen seeds": "papers",  # no page has all words
    "pick a defense": "choose",  # synonyms
    "trimmed_mean": "operators/trimmed_mean",
    "RobustDDP": "api/byzflow_lightning.RobustDDP",
}


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES_WITH_PYTHON, ids=lambda page: page.name)
def test_examples(page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # an example may write files
    run_page_examples(page)


@pytest.mark.slow
@pytest.mark.parametrize("command", sorted(COMMANDS))
def test_commands(command: str, tmp_path: Path) -> None:
    process = run_shell(command, tmp_path, preloaded=True)
    assert process.returncode == 0, process.stderr


def test_a_wrong_example_is_found(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("```pycon\n>>> 1 + 1\n3\n```\n")
    with pytest.raises(AssertionError, match=r"Expected:\s+3\s+Got:\s+2"):
        run_page_examples(page)
    page.write_text("text\n\n```python\n1 / 0\n```\n")
    with pytest.raises(ZeroDivisionError) as error:
        run_page_examples(page)
    assert error.traceback[-1].lineno == 3  # counted from 0: the line of the page


def test_every_language_of_a_block_is_known() -> None:
    for page in PAGES:
        text = page.read_text()
        known = find_code_blocks(text, "python", "pycon", "sh", "toml", "text", "math")
        directives = text.count("\n```{")
        assert text.count("\n```") == 2 * (len(known) + directives), page.name


@pytest.mark.slow
def test_build(tmp_path: Path) -> None:
    folders = (ROOT / "docs", tmp_path / "html", "-d", tmp_path / "trees")
    quick = ("-D", "html_theme=basic")  # furo spends two thirds of a build on its lists of pages
    command = [preloaded_python(LIGHTNING), "-m", "sphinx", "-W", "--keep-going", "-q", "-b", "html", *quick, *folders]
    process = subprocess.run(command, capture_output=True, text=True, timeout=900)
    assert process.returncode == 0, process.stderr
    assert "operators/trimmed_mean.html" in (tmp_path / "html" / "operators.html").read_text()
    assert "commands/sweep.html" in (tmp_path / "html" / "cli.html").read_text()
    assert "api/byzflow.Mixing.html" in (tmp_path / "html" / "api_extend.html").read_text()
    method = (tmp_path / "html" / "method.html").read_text()
    assert '<div class="math' in method
    assert '<span class="math' in method
    assert "El Mahdi" in (tmp_path / "html" / "operators" / "krum.html").read_text()
    assert "--again" in (tmp_path / "html" / "commands" / "sweep.html").read_text()
    assert "byzflow.aggregate" in (tmp_path / "html" / "api" / "byzflow.aggregate.html").read_text()
    if node := shutil.which("node"):
        search = [node, Path(__file__).with_name("search.js"), tmp_path / "html", *TOP_SEARCH_RESULTS]
        assert subprocess.check_output(search, text=True, timeout=60).split() == [*TOP_SEARCH_RESULTS.values()]


def test_formulas_use_markup_that_github_renders() -> None:
    text = (ROOT / "docs" / "method.md").read_text()
    assert r"\operatorname" not in text
    assert "$" not in re.sub(r"\$`[^`]+`\$", "", text)


def test_search_keywords_belong_to_existing_pages() -> None:
    names = re.findall(r'^    (\w+): "', (ROOT / "docs" / "search_scorer.js").read_text(), re.MULTILINE)
    assert names
    assert set(names) <= {page.stem for page in DOCS}


@pytest.mark.slow
@pytest.mark.weekly
def test_the_program_of_the_lightning_tutorial_withstands_its_malicious_rank(tmp_path: Path) -> None:
    (program,) = find_code_blocks((ROOT / "docs" / "lightning.md").read_text(), "python")
    (tmp_path / "train.py").write_text(program.text)
    command = [preloaded_python(LIGHTNING), "-W", "ignore", "train.py"]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=900)
    assert process.returncode == 0, process.stderr
    accuracy = re.search(r"accuracy (\d+)%", process.stdout)
    assert accuracy is not None, process.stdout
    assert int(accuracy[1]) > 75
