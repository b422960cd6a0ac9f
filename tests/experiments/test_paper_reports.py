"""A sweep says where its cells train differently, and its report has the forms of a paper."""

import csv
import io
import json
import re

import pytest
from click.testing import CliRunner

import byzflow
from byzflow.cli import group
from byzflow.common.text.name_lists import join_versions
from byzflow.config.learners import Learners
from byzflow.config.resolved import Resolved
from byzflow.errors import ByzflowError
from byzflow.experiments.fairness import describe_differences
from byzflow.experiments.latex_text import escape_latex
from byzflow.experiments.paper import describe_setting, format_references
from byzflow.experiments.plan import DEPENDENT_KEYS, PRESETS, read_plan
from byzflow.experiments.report import build_tables, format_caption, get_database_path
from byzflow.experiments.series import average_seeds
from byzflow.experiments.store import Result, Store
from byzflow.pages.tables import Style
from tests.packaging.temporary_plugins import install_plugin, make_plugin_source, temp_site_packages  # noqa: F401

pytestmark = pytest.mark.slow

EXCHANGE_UPDATES = 'federation.exchange = "updates"\n'
WITHOUT_DEFENCE = "aggregation.f = 0\n"
ATTACKER_AXIS = '"nodes.byzantine" = [1, 2]'
DEPENDENT_DEFAULTS = {  # the file, its axis, a text of the note, and the line that ends the note
    "federation.exchange": (
        "",
        '"aggregation.aggregator" = ["mean", "krum(f=2)", "cge(f=1)"]',
        "is gradients for aggregation.aggregator mean; else updates",
        EXCHANGE_UPDATES,
    ),
    "aggregation.f": ("nodes.honest = 8\n", ATTACKER_AXIS, "is 1 for nodes.byzantine 1; else 2", "aggregation.f = 2\n"),
    "nodes.honest": ("aggregation.f = 2\n", ATTACKER_AXIS, "is 9 for nodes.byzantine 1; else 8", "nodes.honest = 8\n"),
    "training.momentum": (
        WITHOUT_DEFENCE,
        '"training.worker_momentum" = [0.0, 0.9]',
        "is 0.9 for",
        "training.momentum = 0.0\n",
    ),
    "training.local_steps": (
        "aggregation = {aggregator = 'median'}\nnodes.byzantine = 1\n",
        '"federation.topology" = ["star", "mesh"]',
        "is 5 for federation.topology star; else 1",
        "training.local_steps = 5\n",
    ),
    "training.lr": ("", '"data.task" = ["classification", "regression"]', "else 0.01", "training.lr = 0.1\n"),
    "federation.rounds": (
        WITHOUT_DEFENCE,
        '"model.name" = ["softmax", "linear"]',
        "else 500",
        "federation.rounds = 9\n",
    ),
    "aggregation.aggregator": (
        EXCHANGE_UPDATES,
        '"aggregation.f" = [0, 1]',
        "is mean for aggregation.f 0; else adaptive_mean",
        "aggregation.aggregator = 'caf'\n",
    ),
    "federation.quorum": (
        "federation.deadline = 3\naggregation.f = 2\n",
        '"aggregation.aggregator" = ["mean", "trimmed_mean"]',
        "is all but 0 for aggregation.aggregator mean; else all but 2",
        "federation.quorum = 8\n",
    ),
    "clusters.count": (
        "federation.topology = 'cluster'\nnodes.honest = 12\naggregation = {aggregator = 'median', f = 1}\n",
        '"nodes.byzantine" = [0, 1]',
        "is 2 for nodes.byzantine 0; else 3",
        "clusters.count = 2\n",
    ),
}


def invoke_cli(*words):
    return CliRunner().invoke(group, [str(word) for word in words])


@pytest.mark.parametrize("key", DEPENDENT_KEYS)
def test_each_default_that_depends_on_another_key_has_its_note(key, tmp_path):
    start, axis, text, remedy = DEPENDENT_DEFAULTS[key]

    def list_fairness_notes(lines):
        (tmp_path / "s.toml").write_text(f"{start}{lines}[sweep.each]\n{axis}\n")
        return describe_differences(read_plan(str(tmp_path / "s.toml")))

    (note,) = list_fairness_notes("")
    assert text in note
    assert f"Set {key}" in note
    assert list_fairness_notes(remedy) == list_fairness_notes(f'[sweep]\nfollows = ["{key}"]\n') == []


@pytest.mark.parametrize(
    ("key", "attack", "count"),
    [("nodes.count", "sign_flip", 1), ("nodes.honest", "label_flip", 1), ("nodes.honest", "sign_flip", 0)],
)
def test_a_sweep_over_sizes_has_the_note_on_data_within_one_size(key, attack, count, tmp_path):
    axes = f'"{key}" = [10, 20]\n"attack.name" = ["no attack", "{attack}"]'
    (tmp_path / "s.toml").write_text(f"{EXCHANGE_UPDATES}nodes.byzantine = 2\naggregation.f = 2\n[sweep.each]\n{axes}")
    notes = describe_differences(read_plan(str(tmp_path / "s.toml")))
    assert ["share the data" in note and f"{key} 10" in note for note in notes] == [True] * count


def test_only_the_preset_of_graphs_trains_differently():
    names = [file.stem for file in PRESETS.glob("*.toml")]
    assert [name for name in names if describe_differences(read_plan(name))] == ["graphs"]


def test_a_new_file_stays_fair_with_a_baseline(tmp_path):
    assert invoke_cli("new", "sweep", tmp_path / "s.toml", "--preset", "choose-aggregator").exit_code == 0
    baseline = ["nodes.byzantine=[0, 1]", 'aggregation.aggregator=["mean", "caf"]']
    assert describe_differences(read_plan("choose-aggregator", baseline))
    assert not describe_differences(read_plan(str(tmp_path / "s.toml"), baseline))


RULES = ["mean", "krum(f=2)", *(f"cge(f={f})" for f in range(1, 5)), "arc(f=1) | caf(f=1)", "meamed(f=1)"]


@pytest.fixture
def stored_sweep(tmp_path):
    """A stored sweep in which a later aggregator is better."""
    file = tmp_path / "s.toml"
    file.write_text(
        f'federation.rounds = 2\n[sweep.each]\n"aggregation.aggregator" = {json.dumps(RULES)}\n'
        '[sweep.mean]\n"federation.seed" = [4, 5, 6]\n[sweep.names]\n"krum(f=2)" = "Krum & <Co>"\n'
    )
    plan = read_plan(str(file))
    with Store(get_database_path(str(file)), print) as store:
        store.begin(plan.runs)
        for index, run in enumerate(plan.runs):
            store.add([(run.id, {}, Result([(1, "accuracy", 0.1), (2, "accuracy", 0.5 + index / 100)], 1.0))])
    return file


@pytest.mark.parametrize("kind", ["md", "tex", "booktabs", "csv", "json", "html", "svg"])
def test_each_format_has_the_note_and_the_names(stored_sweep, kind):
    text = invoke_cli("report", stored_sweep, "--format", kind).stdout
    assert "federation.exchange" in text
    assert re.search(r"Krum \\?&", text)
    assert "krum(f=2)" not in text


def test_check_has_the_note(stored_sweep):
    assert "Set federation.exchange" in invoke_cli("sweep", stored_sweep, "--check").stderr


def test_the_table_of_a_paper(stored_sweep):
    text = invoke_cli("report", stored_sweep, "--format", "booktabs", "--percent", "--spread", "std").stdout
    assert re.findall(r"\\textbf\{(.*)\}", text) == [r"72.0 $\pm$ 1.0"]
    assert "arc(f=1) + caf(f=1) &" in text
    setting = ("digits", "iid", "mlp", "n = 10", byzflow.__version__, "standard deviation", "per cent")
    assert [words for words in setting if words not in text] == []


def test_the_page_has_a_curve_for_each_of_eight_aggregators(stored_sweep):
    page = invoke_cli("report", stored_sweep, "--format", "html").stdout
    assert len(set(re.findall(r'<polyline points="[^"]*" (.*?)/>', page))) == len(RULES)


def test_the_value_of_each_seed(stored_sweep):
    text = invoke_cli("report", stored_sweep, "--format", "csv", "--seeds", "--spread", "range").stdout
    first = next(csv.DictReader(io.StringIO(text)))
    assert [first[name] for name in ("seed 4", "seed 5", "seed 6", "min", "max")] == [
        "0.5",
        "0.51",
        "0.52",
        "0.5",
        "0.52",
    ]


def test_an_unfinished_cell_has_its_finished_seeds(stored_sweep):
    text = invoke_cli(
        "report", stored_sweep, "--format", "json", "--seeds", "--set", "federation.seed=[3, 4, 6]"
    ).stdout
    assert [json.loads(text)[0][f"seed {seed}"] for seed in (3, 4, 6)] == [None, 0.5, 0.52]


def test_a_caption_has_all_rounds_runs_and_settings(tmp_path):
    (tmp_path / "s.toml").write_text(
        f'{EXCHANGE_UPDATES}aggregation.aggregator = "krum(f=2)"\n[sweep.each]\n"federation.rounds" = [6, 1]\n'
        '[sweep.mean]\n"federation.seed" = [0, 1]\n"data.partition" = ["iid", "dirichlet"]\n'
    )
    plan = read_plan(str(tmp_path / "s.toml"))
    caption = format_caption(plan, build_tables(plan, {}))
    assert re.search(r"accuracy\D*1 or 6\D*4 runs\D*95 %", caption)
    assert re.search(r"dirichlet, alpha = 0\.5\..* f = 2\.", describe_setting(plan, ["1"]))


def test_the_table_of_a_paper_compares_aggregators_that_are_the_last_key(tmp_path):
    axes = '"training.lr" = [0.1, 0.2]\n"training.batch_size" = [8, 16]\n"aggregation.aggregator" = ["mean", "median"]'
    (tmp_path / "s.toml").write_text(f"federation.rounds = 2\n{EXCHANGE_UPDATES}[sweep.each]\n{axes}")
    store_constant_results(str(tmp_path / "s.toml"))
    text = invoke_cli("report", tmp_path / "s.toml", "--format", "booktabs").stdout
    assert re.findall(r"^(mean|median) &", text, re.MULTILINE) == ["mean", "median"] * 2


def test_a_value_of_two_keys_gets_its_name_for_one_of_them(tmp_path):
    def read_plan_with_name(name):
        axes = '"nodes.byzantine" = [0, 2]\n"training.local_steps" = [2, 5]'
        (tmp_path / "s.toml").write_text(f'{EXCHANGE_UPDATES}[sweep.each]\n{axes}\n[sweep.names]\n"{name}" = "two"')
        return read_plan(str(tmp_path / "s.toml"))

    with pytest.raises(ByzflowError, match=r'write "nodes\.byzantine=2"'):
        read_plan_with_name("2")
    (table,) = build_tables(read_plan_with_name("nodes.byzantine=2"), {})
    assert (table.rows, table.columns) == ((0, "two"), (2, 5))


def test_pdflatex_gets_the_characters_that_it_knows_and_others_a_note(stored_sweep):
    assert escape_latex("Šidák, Erdős† → Δ −1") == r"Šidák, Erdős† → $\Delta$ $-$1"
    assert "LuaLaTeX" not in invoke_cli("report", stored_sweep, "--format", "booktabs").stderr
    stored_sweep.write_text(stored_sweep.read_text().replace("Krum &", "Wałęsa"), encoding="utf-8")
    assert "LuaLaTeX" in invoke_cli("report", stored_sweep, "--format", "booktabs").stderr


def test_the_spreads():
    texts = [str(average_seeds([0.1, 0.5, 0.9], style=Style(name))) for name in ("interval", "std", "sem", "range")]
    assert texts == ["0.50 ± 0.99", "0.50 ± 0.40", "0.50 ± 0.23", "0.50 [0.10, 0.90]"]


def test_the_references(stored_sweep):
    text = invoke_cli("report", stored_sweep, "--format", "bib").stdout
    assert "% krum\n@inproceedings{blanchard2017krum" in text
    assert "% caf\n@" in text
    assert "bulyan" not in text


@pytest.mark.parametrize(
    "table", ['names = {"maen" = "M"}', 'names = {"mean" = "median"}', "names = 1", "follows = ['f']"]
)
def test_wrong_names_are_refused(table, tmp_path):
    (tmp_path / "s.toml").write_text(f'[sweep]\n{table}\n[sweep.each]\n"aggregation.aggregator" = ["mean", "median"]')
    with pytest.raises(ByzflowError, match=rf"sweep\.{table.split()[0]}"):
        read_plan(str(tmp_path / "s.toml"))


def test_a_spec_names_the_definition_of_another_library():
    assert byzflow.parse("nnm | krum(preset=byzfl)", f=2) == byzflow.parse("nnm | krum", f=2, preset="byzfl")
    assert byzflow.parse('krum(preset="byzfl")', f=2) == byzflow.parse("krum(preset=byzfl)", f=2)
    assert byzflow.parse("krum(preset=byzfl)", f=2) != byzflow.parse("krum", f=2)
    assert byzflow.parse("centered_clipping(preset=byzfl, tau=3)").tau == 3
    with pytest.raises(ByzflowError, match="byzfl"):
        byzflow.parse("krum(preset=byzfll)", f=2)


FAIR_SETTINGS = "nodes = {honest = 8, byzantine = 2}\naggregation.f = 2\n"


def write_attack_sweep(folder, start, attacks, end=""):
    axes = f'"aggregation.aggregator" = ["mean", "median"]\n"attack.name" = {json.dumps(attacks)}\n'
    (folder / "s.toml").write_text(f"federation.rounds = 2\nmetrics.every = 1\n{start}[sweep.each]\n{axes}{end}")
    return str(folder / "s.toml")


def store_constant_results(file):
    plan = read_plan(file)
    with Store(get_database_path(file), print) as store:
        store.begin(plan.runs)
        store.add([(run.id, {}, Result([(1, "accuracy", 0.1), (2, "accuracy", 0.5)], 1.0)) for run in plan.runs])


@pytest.mark.parametrize("attackers", ["2", "[0, 3]"])
def test_no_attack_has_the_same_honest_nodes_and_data(attackers, tmp_path):
    start = FAIR_SETTINGS.replace("byzantine = 2", f"byzantine = {attackers}")
    plan = read_plan(write_attack_sweep(tmp_path, start, ["no attack", "alie"]))
    plan.check()
    assert describe_differences(plan) == []
    assert [run.config.nodes.count for run in plan.runs] == [8, 10, 8, 10]
    baseline, attacked = (Learners.load(Resolved(run.config, "star")) for run in plan.runs[:2])
    parts = [
        [make.keywords["data"][0] for make in learners.makers.values() if make.keywords]
        for learners in (baseline, attacked)
    ]
    assert len(parts[0]) == 8
    assert all(first.equal(second) for first, second in zip(*parts, strict=True))


@pytest.mark.parametrize(
    ("start", "attacks", "advice"),
    [
        (FAIR_SETTINGS, ["none", "alie"], 'else 8. Write "no attack" instead of "none", whose attackers get data too.'),
        (
            FAIR_SETTINGS.replace("honest", "count"),
            ["none", "alie"],
            "get data too. Set nodes.honest instead of nodes.count.",
        ),
        (
            FAIR_SETTINGS.replace("honest", "count"),
            ["no attack", "alie"],
            "else 6. Set nodes.honest instead of nodes.count.",
        ),
        (FAIR_SETTINGS, ["no attack", "label_flip"], 'set follows = ["nodes.honest"] in [sweep].'),
    ],
)
def test_the_note_names_only_what_the_file_lacks(start, attacks, advice, tmp_path):
    (note,) = describe_differences(read_plan(write_attack_sweep(tmp_path, start, attacks)))
    assert note.endswith(advice)


def test_attacks_beside_zero_attackers_have_a_note(tmp_path):
    start = "nodes.honest = 8\naggregation.f = 2\n"
    (note,) = describe_differences(
        read_plan(write_attack_sweep(tmp_path, start, ["ipm", "alie"], '"nodes.byzantine" = [0, 2]'))
    )
    assert '"no attack"' in note


def test_a_sweep_without_attackers_says_so(tmp_path):
    file = write_attack_sweep(tmp_path, EXCHANGE_UPDATES, ["no attack", "sign_flip"])
    store_constant_results(file)
    texts = [invoke_cli("sweep", file, "--check").stderr, invoke_cli("sweep", file).stdout]
    texts += [invoke_cli("report", file, "--format", kind).stdout for kind in ("md", "tex", "booktabs", "csv", "html")]
    assert all("no run has an attacker" in text and "Set nodes.byzantine" in text for text in texts)


def test_an_attack_that_is_not_swept_needs_attackers_too(tmp_path):
    (tmp_path / "s.toml").write_text('attack.name = "alie"\n[sweep.mean]\n"federation.seed" = [0, 1]')
    assert "no run has an attacker" in invoke_cli("sweep", tmp_path / "s.toml", "--check").stderr


def test_check_names_the_attacks_that_fail_with_own_knowledge(tmp_path):
    attacks = ["none", "sign_flip", "backdoor", "opt_alie", "opt_ipm"]
    file = write_attack_sweep(tmp_path, f'{FAIR_SETTINGS}attack.knowledge = "own"\n', attacks)
    alie, ipm = invoke_cli("sweep", file, "--check").stderr.splitlines()
    assert "2 runs will fail: opt_alie" in alie
    assert "1 run will fail: opt_ipm" in ipm  # it tries the aggregator, and the mean takes any number
    assert "attack.knowledge" in ipm


def test_a_panel_has_its_printed_name_alone(tmp_path):
    file = write_attack_sweep(tmp_path, FAIR_SETTINGS, ["no attack", "ipm", "alie"], '[sweep.names]\n"ipm" = "IPM"')
    store_constant_results(file)
    texts = re.findall(r">([^<>]+)</text>", invoke_cli("report", file, "--format", "svg", "--curves").stdout)
    assert {"no attack", "IPM", "attack alie", "mean", "median"} <= {*texts}


def test_the_template_and_the_list_name_the_baseline(tmp_path):
    invoke_cli("new", "sweep", tmp_path / "s.toml")
    assert '"attack.name" = ["no attack", ' in (tmp_path / "s.toml").read_text()
    text = " ".join(invoke_cli("list", "attacks").stdout.split())
    assert [name for name in ("none", "label_flip", '"no attack"') if f" {name} " not in text] == []


def test_four_panels_fit_into_one_line_of_a_page(tmp_path):
    file = write_attack_sweep(tmp_path, FAIR_SETTINGS, ["no attack", "ipm", "alie", "sign_flip"])
    store_constant_results(file)

    def measure_figure_inches(*options):
        figure = invoke_cli("report", file, "--format", "svg", "--curves", *options).stdout
        return [float(size) / 72 for size in re.search(r'width="(.+?)pt" height="(.+?)pt"', figure).groups()]

    width, height = measure_figure_inches("--per-line", 4)
    assert width < 7.2
    assert height < 0.6 * measure_figure_inches()[1]
    assert "belongs to --curves" in invoke_cli("report", file, "--per-line", 4).stderr


def test_an_adaptive_attack_cites_the_attack_that_it_adapts(tmp_path):
    file = write_attack_sweep(tmp_path, FAIR_SETTINGS, ["opt_ipm", "opt_alie"])
    store_constant_results(file)
    text = invoke_cli("report", file, "--format", "bib").stdout
    assert all(f"% {names}\n@" in text for names in ("opt_alie", "opt_ipm", "opt_alie, opt_ipm"))


def test_versions_are_sorted_by_their_numbers():
    assert join_versions({"0.10.0", "0.9.0", "0.2.0.dev0"}) == "0.2.0.dev0 and 0.9.0 and 0.10.0"


@pytest.mark.parametrize(
    ("paper", "field"),
    [("https://example.org/a_b", "url = {https://example.org/a_b}"), ("Li & Wu}", r"note = {Li \& Wu\}}")],
)
def test_a_plugin_is_cited_by_its_paper(paper, field, temp_site_packages):  # noqa: F811
    source = make_plugin_source("acme_rule") + f"\nbyzflow_aggregators()[0].paper = {paper!r}\n"
    install_plugin(temp_site_packages, "acme-rules", source)
    file = temp_site_packages / "s.toml"
    file.write_text('[sweep.each]\n"aggregation.aggregator" = ["acme_rule", "mean"]')
    text = format_references(read_plan(str(file)))
    assert f"@misc{{acme_rule,\n  title = {{{{acme\\_rule}}}},\n  {field}\n}}" in text
    assert text.endswith("% No entry: mean")
