"""Who is heard, how far off, how suspect, and who is asked no more."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.errors import ByzflowError
from byzflow_flower import AttackedGrid, Rejection, Robust, RoundAudit
from byzflow_flower.audit import file as audit_file
from byzflow_flower.audit.reputation import Reputation
from tests.flower.federation import CLIENTS, client, distance, grid, numpy, reply, train
from tests.flower.test_robust import Losing, fails
from tests.tiers import weekly_except

ALL = {100 + place for place in range(CLIENTS)}


def far(message, arrays, metrics):
    return reply(message, {name: values + 1000 for name, values in arrays.items()}, metrics)


def wrong_keys(message, arrays, metrics):
    return reply(message, {"x": np.zeros(1, np.float32)}, metrics)


def odd_metric(message, arrays, metrics):
    return reply(message, arrays, metrics | {"more": 1.0})


# -- distances and suspicion


def test_without_the_audit_nothing_is_computed_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    def costly(*_: object) -> None:
        raise AssertionError("computed for an audit")

    monkeypatch.setattr("byzflow.engine.execute.compute_row_weights", costly)
    monkeypatch.setattr("byzflow_flower.robust.parts.measure_distances", costly)
    with pytest.raises(AssertionError, match="for an audit"):
        train(Robust(FedAvg(), "median", f=2), grid(), 1)
    robust = Robust(FedAvg(), "median", f=2, audit=False)
    train(robust, grid(hostile={0: client(wrong_keys)}), 1)
    (found,) = robust.audit
    assert (found.weights, found.distances, [each.node_id for each in found.rejected]) == ({}, {}, [100])


def test_audit_outputs_are_refused_without_the_audit(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="need the audit: remove them, or remove audit=False"):
        Robust(FedAvg(), f=2, audit=False, audit_file=tmp_path / "audit.jsonl")


@pytest.mark.parametrize("spec", ["multi_krum", "nnm | krum", "trimmed_mean", "arc | nnm | trimmed_mean", "cge"])
def test_distances_are_those_of_the_updates_to_the_one_result(spec: str) -> None:
    sent = {}

    def tell(message, arrays, metrics):
        sent[message.metadata.dst_node_id] = {name: values.copy() for name, values in arrays.items()}
        return reply(message, arrays, metrics)

    robust = Robust(FedAvg(), spec, f=2)
    result = train(robust, grid(hostile=dict.fromkeys(range(CLIENTS), client(tell))), 1)
    new, audit = numpy(result.arrays), robust.audit[0]
    assert audit.distances.keys() == ALL
    for node, arrays in sent.items():
        expected = np.sqrt(sum(np.square(arrays[name].astype(float) - new[name]).sum() for name in arrays))
        assert audit.distances[node] == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize(
    "spec",
    weekly_except(["krum", "median", "nnm | trimmed_mean", "geometric_median", "sign_majority"], ["krum", "median"]),
)
def test_suspicion_nears_1_for_malicious_nodes_and_0_for_honest_ones(spec: str) -> None:
    robust = Robust(FedAvg(), spec, f=2)
    train(robust, grid(hostile={0: client(far), 1: client(wrong_keys)}), 12)
    suspicion = robust.audit[-1].suspicion
    assert suspicion.keys() == ALL
    assert min(suspicion[100], suspicion[101]) > 0.8
    assert max(suspicion[node] for node in ALL - {100, 101}) < 0.5
    assert [each.suspicion[101] for each in robust.audit[:3]] == [1, 1, 1]  # from the first round on


def test_silence_and_errors_make_nobody_suspect() -> None:
    robust = Robust(FedAvg(), "median", f=2)
    train(robust, Losing(grid(hostile={0: client(fails)}), lost={101}), 3)
    assert robust.audit[-1].suspicion.keys() == ALL - {100, 101}
    assert max(robust.audit[-1].suspicion.values()) < 0.25


def test_an_evaluation_that_fails_everywhere_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    robust = Robust(FedAvg(), f=1)
    robust._round_nodes.asked["evaluate"] = [1, 2, 3, 4]
    assert robust.aggregate_evaluate(1, []) is None
    assert "aggregate_evaluate: all clients failed alike: no reply" in caplog.text


def test_the_mean_suspects_nobody() -> None:
    robust = Robust(FedAvg(), "mean")
    train(robust, grid(hostile={0: client(far)}), 2)
    assert set(robust.audit[-1].suspicion.values()) == {0.0}


def test_the_suspicion_after_one_round() -> None:
    distances = {1: 1.0, 2: 1.0, 3: 1.5, 4: 9.0, 5: 9.0, 7: 1.5, 8: 2.625}
    weights = {1: 0.2, 2: 0.2, 3: 0.1, 4: 0.0, 5: 0.4, 7: 0.1, 8: 0.0}
    found = Reputation().after(weights, distances, [Rejection(6, "bytes")], f=1).suspicion
    assert found == pytest.approx({1: 0, 2: 0, 3: 0, 4: 1, 5: 0, 6: 1, 7: 0, 8: 0.5})  # the median is 1.5
    same = Reputation().after({1: 0.0, 2: 0.0, 3: 1.0}, dict.fromkeys((1, 2, 3), 0.0), [], f=1).suspicion
    assert set(same.values()) == {0.0}  # all equal: nobody is far
    assert Reputation().after({}, {}, [], f=1) == Reputation()


def test_a_suspicion_is_the_mean_of_five_rounds_and_then_forgets() -> None:
    found, seen = Reputation(), []
    for weight in (0.0, 0.0, 1.0, 1.0, 1.0, 1.0):  # the last client lies twice, and is then as the others
        found = found.after({1: 1.0, 2: 1.0, 3: weight}, {1: 1.0, 2: 1.0, 3: 9.0}, [], f=1)
        seen.append(found.suspicion[3])
    assert seen == pytest.approx([1, 1, 2 / 3, 1 / 2, 2 / 5, 0.8 * 2 / 5])
    assert Reputation.of_state(found.as_state()) == found
    older = {name: each for name, each in found.as_state().items() if name != "node judged"}
    assert Reputation.of_state(older).after({}, {}, [Rejection(3, "bytes")], f=1).suspicion[3] == pytest.approx(0.456)


# -- exclusion


def counting(asked):
    def answer(message, arrays, metrics):
        asked.append(int(message.content["config"]["server-round"]))
        return wrong_keys(message, arrays, metrics)

    return client(answer)


def test_a_node_is_asked_no_more_after_k_malformed_replies() -> None:
    asked: list[int] = []
    robust = Robust(FedAvg(), "trimmed_mean", f=2, exclude_after=2)
    result = train(robust, grid(hostile={3: counting(asked)}), 5)
    assert asked == [1, 2]
    assert [each.excluded for each in robust.audit] == [(), (103,), (103,), (103,), (103,)]
    assert [len(each.rejected) for each in robust.audit] == [1, 1, 0, 0, 0]
    assert {each.operator for each in robust.audit} == {"trimmed_mean(f=2)"}
    assert robust.audit[1].suspicion[103] == 1
    assert len(robust.evaluate_audit[-1].rejected) == 0
    assert distance(result.arrays) < 1


def test_without_the_option_nobody_is_excluded() -> None:
    asked: list[int] = []
    train(Robust(FedAvg(), "trimmed_mean", f=2), grid(hostile={3: counting(asked)}), 3)
    assert asked == [1, 2, 3]


@pytest.mark.parametrize("answer", [far, fails, odd_metric])
def test_zero_weight_errors_and_faults_by_comparison_exclude_no_node(answer) -> None:
    robust = Robust(FedAvg(), "krum", f=1, exclude_after=1)
    train(robust, grid(hostile={3: client(answer)}), 4)
    assert not any(each.excluded for each in robust.audit)


def test_more_malformed_replies_than_f_exclude_nobody() -> None:
    """So many at once are a fault of the app, such as float64 weights: excluding them would end the training."""
    robust = Robust(FedAvg(), "trimmed_mean", f=1, exclude_after=1)
    train(robust, grid(hostile={0: client(wrong_keys), 1: client(wrong_keys)}), 3)
    assert not any(each.excluded for each in robust.audit)


def test_others_cannot_have_an_honest_node_excluded() -> None:
    """Colluders who send one part of the model are most of the replies that arrive: honest ones look odd."""
    colluding = dict.fromkeys(range(3), client(lambda m, a, s: reply(m, {"layer.bias": a["layer.bias"]}, s)))
    robust = Robust(FedAvg(), "momentum | trimmed_mean", f=3, exclude_after=1)
    train(robust, Losing(grid(hostile=colluding), lost={105, 106}), 3)
    assert {each.node_id for each in robust.audit[0].rejected if each.malformed} == {103, 104}
    assert not any(each.excluded for each in robust.audit)


def test_when_all_nodes_are_excluded_the_run_ends_in_order() -> None:
    robust = Robust(FedAvg(), f=2, exclude_after=1)
    for malicious in ((0, 1), (2, 3), (4, 5), (6,)):
        result = train(robust, grid(hostile=dict.fromkeys(malicious, client(wrong_keys))), 1)
    assert set(robust.audit[-1].excluded) == ALL
    np.testing.assert_array_equal(numpy(result.arrays)["layer.bias"], np.zeros(4))
    assert train(robust, grid(), 1).arrays


def test_strikes_and_suspicion_survive_a_checkpoint(tmp_path: Path) -> None:
    first = Robust(FedAvg(), "momentum | trimmed_mean", f=2, exclude_after=2)
    train(first, grid(hostile={3: client(wrong_keys)}), 1)
    first.save_state(tmp_path / "rule.safetensors")
    second = Robust(FedAvg(), "momentum | trimmed_mean", f=2, exclude_after=2)
    second.load_state(tmp_path / "rule.safetensors")
    train(second, grid(hostile={3: client(wrong_keys)}), 1)
    assert second.audit[0].excluded == (103,)
    assert second._trail.reputation.suspicion[103] == 1


@pytest.mark.parametrize(("options", "words"), [({"exclude_after": 0}, ">= 1, got 0"), ({"f": 0}, "needs f")])
def test_exclusion_needs_a_count_and_an_f(options, words) -> None:
    with pytest.raises(ValueError, match=words):
        Robust(FedAvg(), "median", **{"f": 1, "exclude_after": 2} | options)


# -- files


def test_the_audit_file_round_trips(tmp_path: Path) -> None:
    path = tmp_path / "audit.jsonl"
    robust = Robust(FedAvg(), "nnm | trimmed_mean", f=2, audit_file=path, exclude_after=2)
    train(robust, grid(hostile={0: client(fails), 3: client(wrong_keys)}), 3)
    found = audit_file.read_audits(path)
    assert [each for each in found if each.step == "train"] == robust.audit
    assert [each for each in found if each.step == "evaluate"] == robust.evaluate_audit
    assert len(audit_file.split_runs(found)) == 1
    again = Robust(FedAvg(), "median", audit_file=path)
    train(again, grid(), 2)
    first, second = audit_file.split_runs(audit_file.read_audits(path))
    assert len(first) == 6
    assert [each for each in second if each.step == "train"] == again.audit


def test_a_line_that_a_crash_cut_off_is_left_out_and_other_damage_is_named(tmp_path: Path) -> None:
    path = tmp_path / "audit.jsonl"
    audit = RoundAudit(1, "median", {5: float("nan")}, distances={5: float("inf")})
    audit_file.append_audit(path, audit)
    whole = path.read_text()
    path.write_text(whole + whole[:20])
    (found,) = audit_file.read_audits(path)
    assert np.isnan(found.weights[5])
    for damage in ("{}\n", "[1]\n", "nonsense\n", '{"round": "x"}\n', "[" * 100_000 + "\n"):
        path.write_text(whole + damage)
        with pytest.raises(ByzflowError, match=r"line 2 is not a valid"):
            audit_file.read_audits(path)
    for data, words in ((b"", "holds no round"), (b"\xff\n", "line 1: is not UTF-8")):
        path.write_bytes(data)
        with pytest.raises(ByzflowError, match=words):
            audit_file.read_audits(path)
    with pytest.raises(ByzflowError, match="cannot be read"):
        audit_file.read_audits(tmp_path / "nothing")


def test_a_file_that_cannot_be_written_is_an_error_before_the_run(tmp_path: Path) -> None:
    with pytest.raises(ByzflowError, match="cannot write the audit to"):
        Robust(FedAvg(), "median", audit_file=tmp_path / "no" / "folder.jsonl")


def test_a_file_that_fails_later_does_not_end_the_run(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "gone").mkdir()
    robust = Robust(FedAvg(), "median", audit_file=tmp_path / "gone" / "a.jsonl")
    (tmp_path / "gone" / "a.jsonl").unlink()
    (tmp_path / "gone").rmdir()
    train(robust, grid(), 1)
    assert "the audit of round 1 is not written" in caplog.text


def test_tensorboard_gets_the_same_figures(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    written = {}

    class SummaryWriter:
        def __init__(self, folder):
            assert folder == str(tmp_path)

        def add_scalar(self, name, value, step):
            written[name, step] = value

        def flush(self):
            pass

    module = ModuleType("torch.utils.tensorboard")
    module.SummaryWriter = SummaryWriter
    monkeypatch.setitem(sys.modules, "torch.utils.tensorboard", module)
    robust = Robust(FedAvg(), "median", tensorboard_dir=tmp_path)
    train(robust, grid(), 2)
    assert written["train/weight/103", 2] == robust.audit[1].weights[103]
    assert written["train/distance/103", 1] == robust.audit[0].distances[103]


def test_missing_tensorboard_is_an_error_before_the_run(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setitem(sys.modules, "torch.utils.tensorboard", None)
    with pytest.raises(ByzflowError, match="pip install tensorboard"):
        Robust(FedAvg(), "median", tensorboard_dir=tmp_path)


@pytest.mark.slow
def test_every_installed_aggregation_that_needs_no_extras_is_audited() -> None:
    given = {"centered_clipping": "tau=3", "huber": "threshold=3", "rlr": "threshold=2"}
    given |= {"gas": "rule=krum", "layerwise": "rule=krum"}
    for entry in byzflow.installed().of_kind("aggregator"):
        name = entry.operator.name
        if name == "fltrust" or entry.operator.starts_from_own:  # they need an update of the server's own
            continue
        spec = f"{name}({given[name]})" if name in given else name
        operator = byzflow.parse(spec, f=1)
        protects = operator.made_for is not None or operator.bounds(9, 1, None).breakdown != 0
        server_loss = (lambda model: 1.0) if operator.needs_server_loss else None
        robust = Robust(FedAvg(fraction_evaluate=0.0), spec, f=1 if protects else None, server_loss=server_loss)
        train(robust, AttackedGrid(grid(9), "sign_flip(scale=9)", f=1), 2)
        audit = robust.audit[-1]
        assert not audit.kept_model, name
        assert all(np.isfinite(list(audit.distances.values()))), name
        assert len(audit.distances) == 9, name
        assert all(0 <= score <= 1 for score in audit.suspicion.values()), name
