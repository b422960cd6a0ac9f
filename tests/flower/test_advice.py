"""Each test reads a piece of advice from the output, follows it literally, and checks that the result is better."""

import ast
import inspect
import logging
import os
import re
import shlex
import shutil
import tomllib
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ConfigRecord, MetricRecord
from flwr.common import Parameters, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.common.config import fuse_dicts
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAvg, Result

import byzflow
from benchmarks.accuracy.sending_grid import SendingGrid
from byzflow.aggregation.state import load_state, save_state
from byzflow.checkpoints.run_folder import DISCARDED
from byzflow.errors import ByzflowError, FederationError, ModelError, SpecError, TooFewClients
from byzflow_flower import LocalGrid, Robust, legacy
from byzflow_flower.robust.run_config import OPTIONS, read_options
from tests.flower import differences, older_api
from tests.flower.commands import invoke_cli
from tests.flower.custom_strategies import MetricReadingFedAvg
from tests.flower.faulty_clients import make_grid_attacked_from_round_10
from tests.flower.federation import (
    make_client,
    make_client_with_metrics,
    make_grid,
    make_initial_model,
    make_reply,
    make_target_model,
    measure_target_distance,
    run_strategy,
    to_numpy,
    to_record,
)
from tests.flower.logs import list_warnings
from tests.flower.private_strategies import (
    PRIVATE_AGGREGATOR,
    make_dp_strategy_with_accountant,
    wrap_with_dp_clipping,
)
from tests.flower.unreliable_grids import make_deployment_grid
from tests.released.releases import FOLDER

RULE = "clamped_mean"


def parse_keyword_arguments(text):
    return {entry.arg: ast.literal_eval(entry.value) for entry in ast.parse(f"f({text})", mode="eval").body.keywords}


def pop_logged_advice(caplog, pattern):
    """Return the first group of the pattern in the warnings, and empty the log for the next run."""
    advice = re.search(pattern, "\n".join(list_warnings(caplog)))[1]
    caplog.clear()
    return advice


def list_byzflow_log_lines(caplog):
    own = [entry for entry in caplog.records if "flwr" not in Path(entry.pathname).parts]
    return [entry.getMessage() for entry in own if entry.levelno >= logging.INFO]


def train_keeping_checkpoints(nodes, rounds, **options):
    strategy = Robust(FedAvg(fraction_evaluate=0.0), RULE, f=1, keep_checkpoints=True, **options)
    return strategy, run_strategy(strategy, nodes, rounds)


def parse_restart_options(output):
    return parse_keyword_arguments(re.search("start the server again with (.*)", output)[1])


# Rollback


@pytest.fixture(scope="module")
def attacked_run_folder(tmp_path_factory):
    """A run of two starts, without an audit file. Node 102 attacks from round 10, and node 100 is excluded."""
    folder = tmp_path_factory.mktemp("attacked") / "run"
    for rounds in (11, 16):
        train_keeping_checkpoints(make_grid_attacked_from_round_10(), rounds, checkpoint=folder, exclude_nodes=[100])
    return folder


@pytest.fixture
def copied_run_folder(attacked_run_folder, tmp_path):
    return shutil.copytree(attacked_run_folder, tmp_path / "other name")


@pytest.mark.medium
def test_the_checkpoint_alone_gives_the_round_and_the_exclusions(copied_run_folder, caplog):
    output = invoke_cli(
        *shlex.split(re.search("`byzflow (.*)`", invoke_cli("rewind", copied_run_folder).output)[1])
    ).output
    options = parse_restart_options(output)
    assert (options["exclude_nodes"], "Warning" in output) == ([100, 102], False)
    keys = re.search("from_run_config: (.*)", output)[1].replace('" ', '"\n')
    table = tomllib.loads(output[output.index("[tool.flwr.app.config]") :].replace("]:", "]"))
    app_config = table["tool"]["flwr"]["app"]["config"]
    assert read_options(fuse_dicts(app_config, tomllib.loads(keys))) == read_options(app_config) == options
    caplog.clear()
    strategy, result = train_keeping_checkpoints(make_grid_attacked_from_round_10(), 10, **options)
    assert 4 < strategy.audit[0].server_round <= 10
    assert measure_target_distance(result.arrays) < 0.2
    assert list_warnings(caplog) == []
    for folder in (copied_run_folder, options["checkpoint"]):
        assert parse_restart_options(invoke_cli("rewind", folder, "--round", 0).output)["exclude_nodes"] == [100, 102]


@pytest.mark.medium
def test_a_poisoned_round_gets_a_warning_with_a_clean_one(copied_run_folder):
    output = invoke_cli("rewind", copied_run_folder, "--round", 15).output
    clean = re.search(r"already contains suspect updates of node 102\. .* --round (\d+)", output)[1]
    assert int(clean) < 10
    poisoned = parse_restart_options(output)["checkpoint"]
    assert "may contain" in invoke_cli("rewind", poisoned, "--round", 10).output
    assert "Warning" not in invoke_cli("rewind", poisoned, "--round", clean).output


def test_a_resume_that_drops_an_exclusion_is_told_the_whole_list(copied_run_folder, caplog):
    folder = copied_run_folder.with_name("rewound")
    invoke_cli("rewind", copied_run_folder, "--round", 0, "--to", folder)
    with pytest.raises(FederationError) as refusal:
        train_keeping_checkpoints(make_grid_attacked_from_round_10(), 1, checkpoint=folder, exclude_nodes=[100])
    options = parse_keyword_arguments(re.search(r"keep it out, pass (.*?\])", str(refusal.value))[1])
    strategy, _ = train_keeping_checkpoints(make_grid_attacked_from_round_10(), 1, checkpoint=folder, **options)
    assert (list(strategy.audit[0].weights), list_warnings(caplog)) == ([101, 103, 104], [])


@pytest.mark.medium
def test_a_rollback_that_leaves_too_few_nodes_says_how_many_to_add(tmp_path):
    attacker = make_client(
        lambda message, arrays, metrics: make_reply(message, {k: v + 100 for k, v in arrays.items()}, metrics)
    )
    train_keeping_checkpoints(make_grid(3, {2: attacker}), 6, checkpoint=tmp_path / "run")
    output = invoke_cli("rewind", tmp_path / "run", "--round", 0).output
    more = int(re.search(r"Connect (\d+) more", output)[1])
    strategy, _ = train_keeping_checkpoints(make_grid(3 + more, {2: attacker}), 1, **parse_restart_options(output))
    assert list(strategy.audit[0].weights) == [100, 101, 103]


def test_a_checkpoint_of_version_0_4_still_names_its_suspect(tmp_path):
    folder = shutil.copytree(FOLDER / "0.4.0/meanings/stored_kept_rounds/run", tmp_path / "run")
    output = invoke_cli("rewind", folder, "--round", 56).output
    assert parse_restart_options(output)["exclude_nodes"] == [5]
    assert "may contain" in output
    assert "does not record exclude_nodes" in output


def test_an_excluded_site_with_a_new_id_is_not_reported_as_excluded(copied_run_folder, tmp_path):
    nodes = LocalGrid(dict.fromkeys([100, 101, 815, 103, 104], make_client()))
    strategy, _ = train_keeping_checkpoints(
        nodes, 17, checkpoint=copied_run_folder, exclude_nodes=[100, 102], audit_file=tmp_path / "audit.jsonl"
    )
    verdict = byzflow.make_verdict(strategy)
    expected = r"Excluded: node 100 in rounds 1 to 17\. exclude_nodes lists node 102: .* New: node 815\."
    assert re.fullmatch(expected, verdict.training["recovered"])
    assert verdict == byzflow.make_verdict(tmp_path / "audit.jsonl")


@pytest.mark.medium
@pytest.mark.parametrize("has_count", [True, False])
def test_file_times_do_not_decide_which_folder_has_spent_more_privacy(has_count, tmp_path):
    def train_privately(name):
        run_strategy(
            Robust(
                make_dp_strategy_with_accountant(n=5),
                PRIVATE_AGGREGATOR,
                checkpoint=tmp_path / name,
                keep_checkpoints=True,
            ),
            make_grid(5),
            2,
        )

    train_privately("run")
    if not has_count:  # as in version 0.4
        file = tmp_path / "run/flower.safetensors"
        save_state(file, {key: value for key, value in load_state(file).items() if key != DISCARDED})
    invoke_cli("rewind", tmp_path / "run", "--round", 1)
    train_privately("run-from-1")
    os.utime(tmp_path / "run-from-1/flower.safetensors", (0, 0))
    later = re.search(r"(\S+) continues this run", invoke_cli("rewind", tmp_path / "run", "--round", 0).output)[1]
    assert invoke_cli("rewind", later, "--round", 0).exit_code == 0


@pytest.mark.medium
def test_the_older_api_is_told_client_ids_to_exclude(tmp_path):
    def shift_first_array(result):
        first, *others = parameters_to_ndarrays(result.parameters)
        return replace(result, parameters=ndarrays_to_parameters([first + 100, *others]))

    def train_and_make_verdict(**options):
        strategy = legacy.Robust(
            older_api.make_fedavg_with_fit_metrics(), RULE, f=1, audit_file=tmp_path / "audit.jsonl", **options
        )
        older_api.run_fit_rounds(strategy, 6, {2: shift_first_array}, cids=list("abcdefg"))
        return byzflow.make_verdict(tmp_path / "audit.jsonl")

    options = parse_restart_options(str(train_and_make_verdict(exclude_nodes=["g"])))
    assert options == {"exclude_nodes": ["g", "c"]}
    assert train_and_make_verdict(**options).suspects == []


# The run-config


def test_the_table_has_each_argument_and_each_key_takes_the_prefix():
    arguments = {option.argument for option in OPTIONS} - {"client_loss_nodes", "client_loss_metric"}
    assert arguments == set(inspect.signature(Robust).parameters) - {"strategy"}
    bare = {option.bare_key: option.kinds[0](1) for option in OPTIONS if option.has_bare_key}
    assert len(bare) == 10
    for key, value in bare.items():
        assert read_options({f"robust-{key}": value}) == read_options({key: value}) == {key.replace("-", "_"): value}


@pytest.mark.parametrize(
    ("key", "value"), [("exclude-nodes", "7"), ("exclude_nodes", 7), ("keep-checkpoints", True), ("sizes", "7:3")]
)
def test_a_key_without_its_prefix_stays_with_the_app_and_gets_a_warning(key, value, caplog):
    assert read_options({key: value}) == {}
    suggested_key = pop_logged_advice(caplog, "did you mean '(.*)'")
    assert list(read_options({suggested_key: value})) == [key.replace("-", "_")]
    assert not any(read_options({key: value, suggested_key: type(value)()}).values())
    assert list_warnings(caplog) == []


def test_other_keys_of_the_app_get_no_warning_and_no_key_of_robust_is_silently_ignored(caplog):
    assert read_options({"trained": True, "size": 3, "checkpoints": 2, "robust-loss": "huber", "lr": 0.1}) == {}
    assert list_warnings(caplog) == []
    assert read_options({"f": 1, "robust-f": 2, "robust-trained": "head.*"}) == {"f": 1}
    assert "ignores 'robust-f'" in caplog.text
    assert "pass trained=" in caplog.text


# Warnings


def test_honest_settings_that_differ_get_no_warning(caplog):
    def find_largest_epsilon(contents, key):
        return MetricRecord({"epsilon": max(content["metrics"]["epsilon"] for content in contents)})

    sites = {
        place: make_client_with_metrics({"num-examples": 10, "epsilon": 3.0 + 3 * (place % 2)}) for place in range(5)
    }
    result = run_strategy(Robust(FedAvg(train_metrics_aggr_fn=find_largest_epsilon), RULE, f=2), make_grid(5, sites), 1)
    assert (result.train_metrics_clientapp[1]["epsilon"], list_warnings(caplog)) == (6, [])


def test_the_answer_to_a_refused_metric_function_does_not_change_the_evaluation(caplog):
    before, after = MetricReadingFedAvg(), MetricReadingFedAvg(train_metrics_aggr_fn=lambda *_: MetricRecord())
    run_strategy(Robust(before, RULE, f=2), make_grid(), 1)
    with pytest.raises(SpecError) as refusal:
        run_strategy(Robust(after, RULE, f=2), make_grid(), 1)
    answer = parse_keyword_arguments(re.search(r"Pass (\S+) to Robust", str(refusal.value))[1])
    run_strategy(Robust(after, RULE, f=2, **answer), make_grid(), 1)
    assert (after.losses, after.accuracies, list_warnings(caplog)) == (before.losses, before.accuracies, [])


@pytest.mark.medium
@pytest.mark.parametrize(
    ("answer", "variance"), [(r"pass (\S+) to Robust", 1 + 2 * 3), (r", or (.*) if clients send", 3)]
)
def test_each_answer_to_refused_differences_gives_its_buffers(answer, variance):
    change = differences.make_client_step(differences.INITIAL_WEIGHTS, factor=1)
    model = {"a.weight": differences.INITIAL_WEIGHTS, "norm.running_var": np.ones(3, np.float32)}

    def compute_differences(node, sent):
        return {"a.weight": change(node, sent["a.weight"]), "norm.running_var": np.full(3, node, np.float32)}

    def train(**options):
        strategy = Robust(differences.DifferenceAddingFedAvg(), RULE, f=2, strategy_metrics="median", **options)
        return differences.train_model(strategy, compute_differences, model, 2)

    with pytest.raises(FederationError, match="7 of 7 replies") as refusal:
        train()
    result = train(**parse_keyword_arguments(re.search(answer, str(refusal.value))[1]))
    assert result["norm.running_var"].tolist() == [variance] * 3
    assert differences.measure_remaining_distance(result["a.weight"]) < 0.55


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("nodes", "fraction", "f", "settings"),
    [
        (20, 0.1, 1, {"min_train_nodes": 3}),
        (20, 0.2, 2, {"min_train_nodes": 5, "f": 1}),
        (5, 0.1, 2, {"fraction_train": 1.0}),
        (2, 0.1, 1, {"num-supernodes": 10, "min_train_nodes": 3}),
        (6, 1.0, 3, {"num-supernodes": 10, "f": 2}),
        (20, 0.1, "auto", {"min_train_nodes": 7}),
    ],
)
def test_each_remedy_for_a_small_sample_trains_without_a_warning(nodes, fraction, f, settings, caplog):
    def train_with_settings(**changes):
        count, own_f = changes.pop("num-supernodes", nodes), changes.pop("f", f)
        run_strategy(Robust(FedAvg(**{"fraction_train": fraction} | changes), "auto", f=own_f), make_grid(count), 1)

    with pytest.raises(TooFewClients) as error:
        train_with_settings()
    advice = str(error.value).rpartition(": ")[2]
    remedies = [re.findall(r"([\w-]+)=([\d.]+)", remedy) for remedy in advice.split("; or ")]
    remedies = [{key: ast.literal_eval(value) for key, value in remedy} for remedy in remedies]
    assert {key: value for remedy in remedies for key, value in remedy.items()} == settings
    for remedy in remedies:
        train_with_settings(**remedy)
    assert list_warnings(caplog) == []


def test_the_older_api_names_its_own_setting_for_a_small_sample(node_wait_clock):
    with pytest.raises(TooFewClients, match="min_fit_clients=3"):
        older_api.run_fit_rounds(legacy.Robust(older.FedAvg(fraction_fit=0.1), "auto", f=1), 1)
    older_api.run_fit_rounds(legacy.Robust(older.FedAvg(fraction_fit=0.1, min_fit_clients=3), "auto", f=1), 1)


def test_the_advised_ties_keep_the_model_also_if_they_are_many(caplog):
    copies = {f"copy{number}": np.arange(4, dtype=np.float32) for number in range(5)}
    model = make_initial_model(**copies, **{"layer.bias": copies["copy0"]})
    site = make_client(
        lambda message, arrays, metrics: make_reply(
            message, {name: arrays[name] for name in make_target_model()}, metrics
        )
    )
    nodes = make_grid(3, dict.fromkeys(range(3), site))
    with pytest.raises(SpecError) as refusal:
        run_strategy(Robust(FedAvg(), RULE, f=1), nodes, 1, model)
    options = parse_keyword_arguments(re.findall("or (tied=.*) if", str(refusal.value))[0])
    tied = to_numpy(run_strategy(Robust(FedAvg(), RULE, f=1, **options), nodes, 1, model).arrays)
    assert (tied["layer.bias"] != copies["copy0"]).any()
    np.testing.assert_equal([tied[name] for name in copies], [tied["layer.bias"]] * len(copies))
    assert list_warnings(caplog) == []


def test_a_lower_minimum_keeps_the_sample_large_enough(caplog):
    run_strategy(Robust(FedAvg(fraction_train=0.1, min_train_nodes=5), RULE, f=2), make_grid(5), 1)
    advice = pop_logged_advice(caplog, r"set at most (\d+, and \S+)").replace("and ", "")
    run_strategy(Robust(FedAvg(**parse_keyword_arguments(f"min_train_nodes={advice}")), RULE, f=2), make_grid(5), 1)
    assert list_warnings(caplog) == []


def test_the_older_api_is_told_its_own_names_of_minimums(caplog):
    inner = older_api.make_fedavg_with_fit_metrics()
    inner.min_fit_clients = 7
    older_api.run_fit_rounds(legacy.Robust(inner, RULE, f=2), 1)
    assert "min_fit_clients=7" in caplog.text


def test_the_minimum_for_a_fraction_draws_no_warning_of_its_own(caplog):
    run_strategy(Robust(FedAvg(), RULE, f="auto"), make_deployment_grid(lambda: 7), 1)
    percent = int(pop_logged_advice(caplog, r"min_available_nodes to (\d+)%"))
    run_strategy(
        Robust(FedAvg(min_available_nodes=7 * percent // 100), RULE, f="auto"), make_deployment_grid(lambda: 7), 1
    )
    assert list_warnings(caplog) == []


@pytest.mark.medium
def test_an_excluded_client_is_not_to_be_fixed_and_a_larger_sample_helps(caplog):
    run_strategy(Robust(FedAvg(fraction_train=0.75), RULE, f=1, exclude_nodes=[100]), make_grid(4), 4)
    assert "sample more clients" in pop_logged_advice(caplog, "smaller. (.*)")
    run_strategy(Robust(FedAvg(), RULE, f=1, exclude_nodes=[100]), make_grid(4), 4)
    assert list_warnings(caplog) == []


@pytest.mark.medium
def test_unequal_sizes_are_mentioned_once_and_declaring_them_comes_nearer_to_fedavg(caplog):
    sizes = dict(enumerate([1000, 1000, 1000, 10, 10, 10, 10], 100))
    nodes = make_grid(
        hostile={node - 100: make_client_with_metrics({"num-examples": size}) for node, size in sizes.items()}
    )
    options = [(RULE, None), (RULE, sizes), ("momentum | median", None)]  # the last one cannot use sizes
    strategies = [FedAvg(), *(Robust(FedAvg(), rule, f=1, sizes=declared) for rule, declared in options)]
    plain, equal, sized, _ = (
        to_numpy(run_strategy(strategy, nodes, 2).arrays)["layer.weight"] for strategy in strategies
    )
    assert (caplog.text.count("pass sizes="), list_warnings(caplog)) == (1, [])
    assert np.linalg.norm(sized - plain) < np.linalg.norm(equal - plain) / 2


@pytest.mark.medium
@pytest.mark.parametrize("is_outside", [True, False])
def test_the_advice_on_a_privacy_wrapper_leads_to_a_quiet_run(is_outside, caplog):
    def wrap(inner):
        return wrap_with_dp_clipping("ServerSideFixed", inner, 7)

    with pytest.raises(SpecError) as refusal:
        run_strategy(Robust(wrap(FedAvg()), "median") if is_outside else wrap(Robust(FedAvg())), make_grid(), 1)
    (aggregator,) = re.findall("use '(.*)' alone", str(refusal.value))
    run_strategy(Robust(wrap(FedAvg()), aggregator), make_grid(), 2)
    assert list_warnings(caplog) == []


def test_a_custom_loop_is_protected_once_it_calls_the_named_method(caplog):
    class FedAvgWithOwnLoop(FedAvg):
        method = "take_first_reply"

        def take_first_reply(self, server_round, replies):
            return replies[0].content["arrays"], None

        def start(self, grid, initial_arrays, num_rounds):
            replies = grid.send_and_receive(self.configure_train(1, initial_arrays, ConfigRecord(), grid))
            replies.sort(key=lambda message: message.metadata.src_node_id)
            return Result(getattr(self, self.method)(1, replies)[0])

    attacker = make_client(
        lambda message, arrays, metrics: make_reply(message, {k: v + 100 for k, v in arrays.items()}, metrics)
    )
    assert (
        measure_target_distance(
            run_strategy(Robust(FedAvgWithOwnLoop(), RULE, f=1), make_grid(5, {0: attacker}), 1).arrays
        )
        > 100
    )
    FedAvgWithOwnLoop.method = pop_logged_advice(caplog, r"where it calls self\.(\w+)")
    assert measure_target_distance(
        run_strategy(Robust(FedAvgWithOwnLoop(), RULE, f=1), make_grid(5, {0: attacker}), 1).arrays
    ) < measure_target_distance(make_initial_model())


def test_a_longer_timeout_restores_the_whole_step(caplog):
    class GridWithStraggler(SendingGrid):
        def send_and_receive(self, messages, *, timeout=None):
            late = {100} if timeout < 60 else set()
            return super().send_and_receive([entry for entry in messages if entry.metadata.dst_node_id not in late])

    def measure_distance_with_timeout(timeout):
        nodes = GridWithStraggler(dict.fromkeys(range(100, 103), make_client()))
        return measure_target_distance(
            Robust(FedAvg(), RULE, f=1).start(nodes, make_initial_model(), 2, timeout=timeout).arrays
        )

    before = measure_distance_with_timeout(30)
    assert pop_logged_advice(caplog, r"A longer (\w+)") == "timeout"
    assert measure_distance_with_timeout(60) < before
    assert list_warnings(caplog) == []


# The log


@pytest.mark.medium
def test_a_healthy_run_logs_its_settings_and_its_verdict_and_nothing_between(tmp_path, caplog):
    run_strategy(
        Robust(FedAvg(), "auto", f=1, checkpoint=tmp_path, audit_file=tmp_path / "audit.jsonl"), make_grid(5), 12
    )
    assert len(list_byzflow_log_lines(caplog)) <= 10
    assert not [line for line in list_byzflow_log_lines(caplog) if line.startswith("aggregate_")]


@pytest.mark.medium
def test_a_lasting_fault_is_logged_when_it_begins_and_when_it_ends(caplog):
    def send_bad_count_in_rounds_2_to_4(message, arrays, metrics):
        is_broken = 2 <= message.content["config"]["server-round"] <= 4
        return make_reply(message, arrays, {"num-examples": -1} if is_broken else metrics)

    run_strategy(Robust(FedAvg(), RULE, f=1), make_grid(5, {0: make_client(send_bad_count_in_rounds_2_to_4)}), 6)
    first, second = (line for line in list_byzflow_log_lines(caplog) if line.startswith("aggregate_"))
    assert "round 2: node 100 rejected" in first
    assert "round 5: node 100 is accepted again" in second


@pytest.mark.medium
@pytest.mark.parametrize("silent", [set(), {106}])
def test_dropouts_are_quiet_unless_they_last(silent, caplog):
    class GridWithDropouts(SendingGrid):
        def send_and_receive(self, messages, *, timeout=None):
            lost = {100 + len(strategy.audit) % 3, *silent}
            return super().send_and_receive([entry for entry in messages if entry.metadata.dst_node_id not in lost])

    strategy = Robust(FedAvg(fraction_evaluate=0.0), RULE, f=1)
    run_strategy(strategy, GridWithDropouts(dict.fromkeys(range(100, 107), make_client())), 8)
    assert sum("rejected: no reply" in line for line in list_byzflow_log_lines(caplog)) == 1 + len(silent)
    assert re.findall(r"node (\d+)", " ".join(list_warnings(caplog)))[:1] == list(map(str, silent))
    assert "missing: node 101" in str(byzflow.make_verdict(strategy))


def test_names_give_no_markup_in_markdown(tmp_path):
    names, audit = {100: "<img src=x> ![a](b)"}, tmp_path / "audit.jsonl"
    run_strategy(
        Robust(FedAvg(), RULE, f=1, node_names=names, audit_file=audit),
        make_grid(5, {0: make_client_with_metrics({})}),
        1,
    )
    assert r"&lt;img src=x> ![a]\(b)" in invoke_cli("report", audit, "--format", "md").output


# Errors, and the older API


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("first", [{}, {"other": np.zeros(2)}, {"w": np.zeros(80)}])
def test_a_placeholder_as_initial_model_gets_the_remedy(first):
    nodes = differences.make_grid_from_fit(lambda node, sent: {"w": np.ones(3)})
    with pytest.raises(ByzflowError, match=r"initial model.*names and shapes"):
        Robust(FedAvg(fraction_evaluate=0.0), RULE, f=1).start(nodes, to_record(first), 1)
    result = Robust(FedAvg(fraction_evaluate=0.0), RULE, f=1).start(nodes, to_record({"w": np.zeros(3)}), 1)
    np.testing.assert_allclose(to_numpy(result.arrays)["w"], 1)


def test_raw_bytes_in_the_older_api_are_refused():
    inner = older.FedAvgAndroid(initial_parameters=Parameters([np.ones(8, "f").tobytes()], "ND"))
    with pytest.raises(ModelError, match="FedAvgAndroid"):
        older_api.run_fit_rounds(legacy.Robust(inner, RULE, f=1), 1)


def test_the_older_api_passes_reported_losses_on():
    strategy = legacy.Robust(older_api.make_fedavg_with_fit_metrics(), RULE, f=1)
    older_api.run_fit_rounds(strategy, 1, {0: lambda result: replace(result, metrics={"train_loss": np.float32(9)})})
    assert strategy.audit[0].losses[100] == 9
