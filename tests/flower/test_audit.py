"""The audit of a round: weights, distances, suspicion, exclusion, and the audit file."""

import pickle
import re
import sys
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.errors import ByzflowError
from byzflow_flower import AttackedGrid, Rejection, Robust, RoundAudit
from byzflow_flower.audit.reputation import Reputation
from byzflow_flower.audit.trail import AuditTrail
from byzflow_flower.robust.strategy import get_run
from tests.flower.audit_files import append_audit, read_audits, read_runs
from tests.flower.faulty_clients import raise_connection_error, reply_with_far_model, reply_with_wrong_keys
from tests.flower.federation import (
    CLIENTS,
    make_client,
    make_grid,
    make_reply,
    measure_target_distance,
    run_strategy,
    to_numpy,
)
from tests.flower.unreliable_grids import GridWithLostReplies
from tests.tiers import weekly_except

NODE_IDS = {100 + place for place in range(CLIENTS)}


def reply_with_extra_metric(message, arrays, metrics):
    return make_reply(message, arrays, metrics | {"more": 1.0})


# -- distances and suspicion


def test_without_the_audit_nothing_is_computed_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_if_called(*_: object) -> None:
        raise AssertionError("computed for an audit")

    monkeypatch.setattr("byzflow.engine.run.execute.compute_row_weights", fail_if_called)
    monkeypatch.setattr("byzflow_flower.robust.replies.parts.measure_distances", fail_if_called)
    with pytest.raises(AssertionError, match="for an audit"):
        run_strategy(Robust(FedAvg(), "median", f=2), make_grid(), 1)
    robust = Robust(FedAvg(), "median", f=2, audit=False)
    run_strategy(robust, make_grid(hostile={0: make_client(reply_with_wrong_keys)}), 1)
    (audit,) = robust.audit
    assert (audit.weights, audit.distances, [rejection.node_id for rejection in audit.rejected]) == ({}, {}, [100])


def test_audit_outputs_are_refused_without_the_audit(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"need the audit.*audit=False"):
        Robust(FedAvg(), f=2, audit=False, audit_file=tmp_path / "audit.jsonl")


@pytest.mark.parametrize("spec", ["multi_krum", "nnm | krum", "trimmed_mean", "arc | nnm | trimmed_mean", "cge"])
def test_distances_are_those_of_the_updates_to_the_one_result(spec: str) -> None:
    sent = {}

    def record_and_reply(message, arrays, metrics):
        sent[message.metadata.dst_node_id] = {name: values.copy() for name, values in arrays.items()}
        return make_reply(message, arrays, metrics)

    robust = Robust(FedAvg(), spec, f=2)
    result = run_strategy(robust, make_grid(hostile=dict.fromkeys(range(CLIENTS), make_client(record_and_reply))), 1)
    new, audit = to_numpy(result.arrays), robust.audit[0]
    assert audit.distances.keys() == NODE_IDS
    for node, arrays in sent.items():
        expected = np.sqrt(sum(np.square(arrays[name].astype(float) - new[name]).sum() for name in arrays))
        assert audit.distances[node] == pytest.approx(expected, abs=1e-5)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    "spec",
    weekly_except(["krum", "median", "nnm | trimmed_mean", "geometric_median", "sign_majority"], ["krum", "median"]),
)
def test_suspicion_nears_1_for_malicious_nodes_and_0_for_honest_ones(spec: str) -> None:
    robust = Robust(FedAvg(), spec, f=2)
    run_strategy(
        robust, make_grid(hostile={0: make_client(reply_with_far_model), 1: make_client(reply_with_wrong_keys)}), 12
    )
    suspicion = robust.audit[-1].suspicion
    assert suspicion.keys() == NODE_IDS
    assert min(suspicion[100], suspicion[101]) > 0.8
    assert max(suspicion[node] for node in NODE_IDS - {100, 101}) < 0.5
    assert [audit.suspicion[101] for audit in robust.audit[:3]] == [1, 1, 1]  # from the first round on


def test_silence_and_errors_make_nobody_suspect() -> None:
    robust = Robust(FedAvg(), "median", f=2)
    run_strategy(
        robust, GridWithLostReplies(make_grid(hostile={0: make_client(raise_connection_error)}), lost={101}), 3
    )
    assert robust.audit[-1].suspicion.keys() == NODE_IDS - {100, 101}
    assert max(robust.audit[-1].suspicion.values()) < 0.25


def test_an_evaluation_that_fails_everywhere_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    robust = Robust(FedAvg(), f=1)
    robust._run.nodes.asked["evaluate"] = [1, 2, 3, 4]
    assert robust.aggregate_evaluate(1, []) is None
    assert re.search(r"aggregate_evaluate: all clients.*no reply", caplog.text)


def test_the_mean_suspects_nobody() -> None:
    robust = Robust(FedAvg(), "mean")
    run_strategy(robust, make_grid(hostile={0: make_client(reply_with_far_model)}), 2)
    assert set(robust.audit[-1].suspicion.values()) == {0.0}


def test_the_suspicion_after_one_round() -> None:
    distances = {1: 1.0, 2: 1.0, 3: 1.5, 4: 9.0, 5: 9.0, 7: 1.5, 8: 2.625}
    weights = {1: 0.2, 2: 0.2, 3: 0.1, 4: 0.0, 5: 0.4, 7: 0.1, 8: 0.0}
    suspicion = Reputation().add_round(weights, distances, [Rejection(6, "bytes")], f=1).suspicion
    assert suspicion == pytest.approx({1: 0, 2: 0, 3: 0, 4: 1, 5: 0, 6: 1, 7: 0, 8: 0.5})  # the median is 1.5
    same = Reputation().add_round({1: 0.0, 2: 0.0, 3: 1.0}, dict.fromkeys((1, 2, 3), 0.0), [], f=1).suspicion
    assert set(same.values()) == {0.0}  # all equal: nobody is far
    assert Reputation().add_round({}, {}, [], f=1) == Reputation()


def test_a_suspicion_is_the_mean_of_five_rounds_and_then_forgets() -> None:
    reputation, suspicions = Reputation(), []
    for weight in (0.0, 0.0, 1.0, 1.0, 1.0, 1.0):  # the last client lies twice, and is then as the others
        reputation = reputation.add_round({1: 1.0, 2: 1.0, 3: weight}, {1: 1.0, 2: 1.0, 3: 9.0}, [], f=1)
        suspicions.append(reputation.suspicion[3])
    assert suspicions == pytest.approx([1, 1, 2 / 3, 1 / 2, 2 / 5, 0.8 * 2 / 5])
    assert Reputation.of_state(reputation.as_state()) == reputation


# -- exclusion


def make_malformed_client_recording_rounds(asked_rounds):
    def record_round_and_send_wrong_keys(message, arrays, metrics):
        asked_rounds.append(int(message.content["config"]["server-round"]))
        return reply_with_wrong_keys(message, arrays, metrics)

    return make_client(record_round_and_send_wrong_keys)


def test_a_node_is_asked_no_more_after_k_malformed_replies() -> None:
    asked_rounds: list[int] = []
    robust = Robust(FedAvg(), "trimmed_mean", f=2, exclude_after=2)
    result = run_strategy(robust, make_grid(hostile={3: make_malformed_client_recording_rounds(asked_rounds)}), 5)
    assert asked_rounds == [1, 2]
    assert [audit.excluded for audit in robust.audit] == [(), (103,), (103,), (103,), (103,)]
    assert [len(audit.rejected) for audit in robust.audit] == [1, 1, 0, 0, 0]
    assert {audit.operator for audit in robust.audit} == {"trimmed_mean(f=2)"}
    assert robust.audit[1].suspicion[103] == 1
    assert len(robust.evaluate_audit[-1].rejected) == 0
    assert measure_target_distance(result.arrays) < 1


def test_without_the_option_nobody_is_excluded() -> None:
    asked_rounds: list[int] = []
    run_strategy(
        Robust(FedAvg(), "trimmed_mean", f=2),
        make_grid(hostile={3: make_malformed_client_recording_rounds(asked_rounds)}),
        3,
    )
    assert asked_rounds == [1, 2, 3]


@pytest.mark.parametrize(
    "answer",
    [reply_with_far_model, raise_connection_error, reply_with_extra_metric],
)
def test_zero_weight_errors_and_faults_by_comparison_exclude_no_node(answer) -> None:
    robust = Robust(FedAvg(), "krum", f=1, exclude_after=1)
    run_strategy(robust, make_grid(hostile={3: make_client(answer)}), 4)
    assert not any(audit.excluded for audit in robust.audit)


def test_more_malformed_replies_than_f_exclude_nobody() -> None:
    """So many at once are a fault of the app, such as float64 weights: excluding them would end the training."""
    robust = Robust(FedAvg(), "trimmed_mean", f=1, exclude_after=1)
    run_strategy(
        robust, make_grid(hostile={0: make_client(reply_with_wrong_keys), 1: make_client(reply_with_wrong_keys)}), 3
    )
    assert not any(audit.excluded for audit in robust.audit)


def test_others_cannot_have_an_honest_node_excluded() -> None:
    """Colluders who send one part of the model are most of the replies that arrive: honest ones look odd."""
    colluding = dict.fromkeys(
        range(3),
        make_client(
            lambda message, arrays, metrics: make_reply(message, {"layer.bias": arrays["layer.bias"]}, metrics)
        ),
    )
    robust = Robust(FedAvg(), "momentum | trimmed_mean", f=3, exclude_after=1)
    run_strategy(robust, GridWithLostReplies(make_grid(hostile=colluding), lost={105, 106}), 3)
    assert {rejection.node_id for rejection in robust.audit[0].rejected if rejection.malformed} == {103, 104}
    assert not any(audit.excluded for audit in robust.audit)


def test_when_all_nodes_are_excluded_the_run_ends_in_order() -> None:
    robust = Robust(FedAvg(), f=2, exclude_after=1)
    for malicious in ((0, 1), (2, 3), (4, 5), (6,)):
        result = run_strategy(
            robust, make_grid(hostile=dict.fromkeys(malicious, make_client(reply_with_wrong_keys))), 1
        )
    assert set(robust.audit[-1].excluded) == NODE_IDS
    np.testing.assert_array_equal(to_numpy(result.arrays)["layer.bias"], np.zeros(4))
    assert run_strategy(robust, make_grid(), 1).arrays


def test_strikes_and_suspicion_survive_a_checkpoint(tmp_path: Path) -> None:
    first = Robust(FedAvg(), "momentum | trimmed_mean", f=2, exclude_after=2)
    run_strategy(first, make_grid(hostile={3: make_client(reply_with_wrong_keys)}), 1)
    first.save_state(tmp_path / "rule.safetensors")
    second = Robust(FedAvg(), "momentum | trimmed_mean", f=2, exclude_after=2)
    second.load_state(tmp_path / "rule.safetensors")
    run_strategy(second, make_grid(hostile={3: make_client(reply_with_wrong_keys)}), 1)
    assert second.audit[0].excluded == (103,)
    assert second._run.trail.reputation.suspicion[103] == 1


@pytest.mark.parametrize(("options", "expected_text"), [({"exclude_after": 0}, ">= 1, got 0"), ({"f": 0}, "needs f")])
def test_exclusion_needs_a_count_and_an_f(options, expected_text) -> None:
    with pytest.raises(ValueError, match=expected_text):
        Robust(FedAvg(), "median", **{"f": 1, "exclude_after": 2} | options)


# -- files


def test_the_audit_file_round_trips(tmp_path: Path) -> None:
    path = tmp_path / "audit.jsonl"
    robust = Robust(FedAvg(), "nnm | trimmed_mean", f=2, audit_file=path, exclude_after=2)
    run_strategy(
        robust, make_grid(hostile={0: make_client(raise_connection_error), 3: make_client(reply_with_wrong_keys)}), 3
    )
    audits = read_audits(path)
    assert [audit for audit in audits if audit.step == "train"] == robust.audit
    assert [audit for audit in audits if audit.step == "evaluate"] == robust.evaluate_audit
    assert len(read_runs(path)) == 1
    again = Robust(FedAvg(), "median", audit_file=path)
    run_strategy(again, make_grid(), 2)
    first, second = read_runs(path)
    assert len(first) == 6
    assert [audit for audit in second if audit.step == "train"] == again.audit


def test_the_state_of_a_trail_has_all_that_it_remembers(tmp_path: Path) -> None:
    robust = Robust(FedAvg(), f=2, audit_file=tmp_path / "audit.jsonl", exclude_after=2)
    hostile = {0: make_client(raise_connection_error), 3: make_client(reply_with_wrong_keys)}
    run_strategy(robust, make_grid(hostile=hostile), 3)
    trail = get_run(robust).trail
    restored = AuditTrail(None, None, None)
    restored.load_state_dict(pickle.loads(pickle.dumps(trail.state_dict())))
    for name in vars(trail).keys() - {"_changes", "_written_reputation"}:  # so the next line is whole
        assert getattr(restored, name) == getattr(trail, name), name
    assert restored.state_dict() == trail.state_dict()
    assert restored.judge_run() == trail.judge_run()


def test_numpy_numbers_survive_as_dict() -> None:
    audit = RoundAudit(np.int64(1), "mean", {2: np.float32(0.5)}, votes=np.int64(1), model_metrics={"a": np.float64(1)})
    assert RoundAudit.of_dict(audit.as_dict()) == audit


def test_a_line_that_a_crash_cut_off_is_left_out_and_other_damage_is_named(tmp_path: Path) -> None:
    path = tmp_path / "audit.jsonl"
    audit = RoundAudit(1, "median", {5: float("nan")}, distances={5: float("inf")})
    append_audit(path, audit)
    whole = path.read_text()
    path.write_text(whole + whole[:20])
    (stored_audit,) = read_audits(path)
    assert np.isnan(stored_audit.weights[5])
    for damage in ("{}\n", "[1]\n", "nonsense\n", '{"round": "x"}\n', "[" * 100_000 + "\n"):
        path.write_text(whole + damage)
        with pytest.raises(ByzflowError, match=r"line 2 is malformed"):
            read_audits(path)
    for data, expected_text in ((b"", "is empty"), (b"\xff\n", "line 1: is not UTF-8")):
        path.write_bytes(data)
        with pytest.raises(ByzflowError, match=expected_text):
            read_audits(path)
    with pytest.raises(ByzflowError, match="cannot be read"):
        read_audits(tmp_path / "nothing")


def test_a_file_that_cannot_be_written_is_an_error_before_the_run(tmp_path: Path) -> None:
    with pytest.raises(ByzflowError, match="cannot write the audit to"):
        Robust(FedAvg(), "median", audit_file=tmp_path / "no" / "folder.jsonl")


def test_a_file_that_fails_later_does_not_end_the_run(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "gone").mkdir()
    robust = Robust(FedAvg(), "median", audit_file=tmp_path / "gone" / "a.jsonl")
    (tmp_path / "gone" / "a.jsonl").unlink()
    (tmp_path / "gone").rmdir()
    run_strategy(robust, make_grid(), 1)
    assert re.search(r"audit of round 1 .*not written", caplog.text)


def test_tensorboard_gets_the_same_figures(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    scalars = {}

    class SummaryWriter:
        def __init__(self, folder, filename_suffix):
            assert folder == str(tmp_path)

        def add_scalar(self, name, value, step):
            scalars[name, step] = value

        def flush(self):
            pass

    module = ModuleType("torch.utils.tensorboard")
    module.SummaryWriter = SummaryWriter
    monkeypatch.setitem(sys.modules, "torch.utils.tensorboard", module)
    robust = Robust(FedAvg(), "median", tensorboard_dir=tmp_path)
    run_strategy(robust, make_grid(), 2)
    assert scalars["train/weight/103", 2] == robust.audit[1].weights[103]
    assert scalars["train/distance/103", 1] == robust.audit[0].distances[103]


def test_missing_tensorboard_is_an_error_before_the_run(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setitem(sys.modules, "torch.utils.tensorboard", None)
    with pytest.raises(ByzflowError, match="pip install tensorboard"):
        Robust(FedAvg(), "median", tensorboard_dir=tmp_path)


@pytest.mark.slow
def test_every_installed_aggregation_that_needs_no_extras_is_audited() -> None:
    required_arguments = {"centered_clipping": "tau=3", "huber": "threshold=3", "rlr": "threshold=2"}
    required_arguments |= {"gas": "rule=krum", "layerwise": "rule=krum"}
    for entry in byzflow.installed().of_kind("aggregator"):
        name = entry.operator.name
        if name == "fltrust" or entry.operator.starts_from_own:  # they need an update of the server's own
            continue
        spec = f"{name}({required_arguments[name]})" if name in required_arguments else name
        operator = byzflow.parse(spec, f=1)
        protects = operator.made_for is not None or operator.bounds(9, 1, None).breakdown != 0
        server_loss = (lambda model: 1.0) if operator.needs_server_loss else None
        robust = Robust(FedAvg(fraction_evaluate=0.0), spec, f=1 if protects else None, server_loss=server_loss)
        run_strategy(robust, AttackedGrid(make_grid(9), "sign_flip(scale=9)", f=1), 2)
        audit = robust.audit[-1]
        assert not audit.kept_model, name
        assert all(np.isfinite(list(audit.distances.values()))), name
        assert len(audit.distances) == 9, name
        assert all(0 <= score <= 1 for score in audit.suspicion.values()), name
