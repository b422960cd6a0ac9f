"""`replay_every` names a device that computes wrongly, names no other one, and leaves the training as it is."""

import json
import pickle
import re
import threading
from collections import OrderedDict, UserDict
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

from benchmarks.lightning.faulty_device import PRODUCTS, Device, Fault, enlarge_all
from byzflow.common.devices import read_device_uuid
from byzflow.errors import SpecError
from byzflow_lightning import RankWatch, RobustDDP, RobustDDPStrategy, RobustReducer
from byzflow_lightning.reducer.replay import inputs
from byzflow_lightning.reducer.replay.calls import CallRecorder
from byzflow_lightning.reducer.replay.comparison import compute_gains
from byzflow_lightning.reducer.replay.operations import CHUNK_SIZE, sketch_tensor
from byzflow_lightning.reducer.replay.passes import Replay
from byzflow_lightning.reducer.replay.replay_check import _limit_sizes
from tests.lightning.conftest import ROOT, run_python
from tests.lightning.replays import DEVICE_VARIANTS, LASTING_FAULTS, LOOPS, NOTICES, SHARDED_SETUPS, TRAINERS
from tests.tiers import weekly_except

CPU = torch.device("cpu")
USUAL_LOOPS = ["side effects", "collective"]
USUAL_FAULTS = ["normalizations, backward: 32 zeros"]
USUAL = {
    "loops": USUAL_LOOPS,
    "trainers": ["failed steps"],
    "faults": USUAL_FAULTS,
    "rounding": ["routing"],
    "votes": ["healthy", "one last bit"],
    "sharded": ["Trainer"],
}
WHOLE_SCENARIOS = ("exclusion", "coverage", "stopping")  # all their cases are usual


@pytest.fixture
def get_scenario_report(run_on_ranks):
    """Return the result of a scenario. The usual cases share one start of three ranks, and the others another one."""

    def get_report(scenario, case=None):
        if case in USUAL.get(scenario, ()) or scenario in WHOLE_SCENARIOS:
            arguments = [f"{name}={';'.join(cases)}" for name, cases in USUAL.items()]
            report = run_on_ranks(3, "replays", *arguments, *WHOLE_SCENARIOS)[scenario]
        else:
            report = run_on_ranks(3, "replays", *USUAL, "alert", "resume", "refusals", "compiled")[scenario]
        return report if case is None else report[case]

    return get_report


def list_reported_steps_and_ranks(report):
    return [(step, rank) for step, rank, _ in report["reports"]]


@pytest.mark.slow
@pytest.mark.parametrize("name", weekly_except([*LOOPS, *TRAINERS], [*USUAL_LOOPS, "failed steps"]))
def test_the_training_stays_the_same_and_only_a_faulty_device_is_named(get_scenario_report, name):
    report = get_scenario_report("loops" if name in LOOPS else "trainers", name)
    assert report["is_equal"]
    assert report["replays"] >= 2
    assert report["reports"] == []
    assert [bool(re.search(NOTICES[name], line)) for line in report["notices"]] == ([True] if name in NOTICES else [])
    assert report["named"] == ([] if name == "one rank's program differs" else [2])  # it leaves no majority of three


@pytest.mark.slow
@pytest.mark.parametrize("name", weekly_except(LASTING_FAULTS, USUAL_FAULTS))
def test_a_lasting_fault_is_found_at_the_first_replay(get_scenario_report, name):
    report = get_scenario_report("faults", name)
    assert list_reported_steps_and_ranks(report) == [(1, report["rank"])]
    assert [suspect.split(" (")[0] for suspect in report["suspects"]] == [f"rank {report['rank']}"]
    layers = {
        "products, forward": "block.self_attn (mm, forward)",
        "products, backward": "head.1 (mm, backward)",
        "convolutions, forward": "convolutions.0 (convolution, forward)",
        "convolutions, backward": "convolutions.3 (convolution_backward, backward)",
        "normalizations, forward": "convolutions.1 (native_batch_norm, forward)",
        "normalizations, backward": "head.2 (native_batch_norm_backward, backward)",
        "activations": "convolutions.2 (relu, forward)",
        "NaN": "head.1 (mm, backward), with NaN",
    }
    assert layers[name.partition(":")[0]] in report["reports"][0][2]
    assert "last agreed at global_step 0" in report["reports"][0][2]


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", weekly_except(["routing", "float32", "bfloat16", "float32, one rank", "bfloat16, one rank"], ["routing"])
)
def test_rounding_accuses_nobody(get_scenario_report, name):
    report = get_scenario_report("rounding", name)
    assert (report["reports"], report["replays"]) == ([], 4)


@pytest.mark.slow
def test_auto_excludes_a_device_at_its_second_difference(get_scenario_report):
    report = get_scenario_report("exclusion")
    assert (
        list_reported_steps_and_ranks(report["auto"])
        == list_reported_steps_and_ranks(report["median"])
        == [(20, 0), (22, 0), (24, 0)]
    )
    assert (report["auto"]["rejected"], report["median"]["rejected"]) == ([0], [])
    assert sum("step 22: rank 0" in line and "excluded" in line for line in report["auto"]["lines"]) == 1
    assert "excluded for the rest of the run" in report["auto"]["verdict"][1]
    assert "checkpoint of step 0" in report["auto"]["verdict"][2]


@pytest.mark.slow
@pytest.mark.weekly
def test_any_report_makes_replays_more_frequent(get_scenario_report):
    assert get_scenario_report("alert") == 3  # in the steps 0, 6 and 8


@pytest.mark.slow
@pytest.mark.weekly
def test_a_resumed_run_replays_its_first_step(get_scenario_report):
    (fault,) = map(json.loads, get_scenario_report("resume"))
    assert (fault["step"], fault["rank"], fault["kind"], fault["device"]) == (4, 1, "replay", "cpu")
    assert "agreed in no replay" in fault["evidence"]


@pytest.mark.slow
@pytest.mark.weekly
def test_a_second_replay_every_is_refused(get_scenario_report):
    assert "both got replay_every" in get_scenario_report("refusals", "twice")


@pytest.mark.slow
@pytest.mark.parametrize("name", weekly_except(DEVICE_VARIANTS, USUAL["votes"]))
def test_other_bits_make_a_rank_unusual_and_never_suspect(get_scenario_report, name):
    report, place = get_scenario_report("votes", name), DEVICE_VARIANTS[name][1]
    assert (report["suspects"], report["rejected"]) == (0, [])
    assert report["findings"] == ([[1, "unusual"]] if place else [])
    if place:
        assert place in report["verdict"]
        assert "UUID abc-1" in report["verdict"]


@pytest.mark.slow
def test_the_verdict_says_what_was_compared(get_scenario_report):
    report = get_scenario_report("coverage")
    assert "Warning: 2 replays compared no operation" in report["nothing"]["verdict"]
    assert ["compared nothing" in line for line in report["nothing"]["notices"]] == [True]
    assert "1 replay compared 3 forward and 4 backward operations, 7 bit for bit." in report["without DDP"]["verdict"]
    assert "\n2 replays compared" in report["second fit"]["verdict"]


@pytest.mark.slow
def test_early_stopping_ends_the_epoch_of_the_first_suspect(get_scenario_report):
    assert get_scenario_report("stopping") == 4


@pytest.mark.slow
@pytest.mark.parametrize("name", weekly_except(SHARDED_SETUPS, USUAL["sharded"]))
def test_fsdp_multiplies_seeded_matrices_in_the_precision_of_the_training(get_scenario_report, name):
    report = get_scenario_report("sharded", name)
    assert (report["is_equal"], report["healthy"]["findings"]) == (True, [])
    assert f"seeded matrices in {SHARDED_SETUPS[name][2]}," in report["healthy"]["verdict"]
    assert report["faulty"]["findings"] == [[2, "suspect"]]
    assert report["rejected"] == (None if SHARDED_SETUPS[name][1] is RankWatch else [2])


@pytest.mark.slow
@pytest.mark.weekly
def test_hybrid_sharding_reports_a_rank_of_another_replica(run_on_ranks):
    report = run_on_ranks(6, "replays", "hybrid")["hybrid"]
    assert (report["is_equal"], report["healthy"]["findings"]) == (True, [])
    assert (report["faulty"]["findings"], report["rejected"]) == ([[5, "suspect"]], [5])


@pytest.mark.slow
@pytest.mark.weekly
@pytest.mark.parametrize(("name", "graphs"), [("child", 1), ("in place", 1), ("module", 2)])
def test_replays_do_not_compile_again(get_scenario_report, name, graphs):
    report = get_scenario_report("compiled", name)
    assert (report["is_equal"], report["replays"], report["graphs"], report["notices"]) == (True, 5, [1, graphs], [])


@pytest.mark.slow
@pytest.mark.weekly
def test_of_two_ranks_the_one_that_differs_from_itself_is_named_else_both(run_on_ranks):
    report = run_on_ranks(2, "replays", "two_ranks")["two_ranks"]
    assert list_reported_steps_and_ranks(report["healthy"]) == []
    assert list_reported_steps_and_ranks(report["unsteady"]) == [(2, 0)]
    assert list_reported_steps_and_ranks(report["RankWatch"]) == [(2, 1)]
    assert list_reported_steps_and_ranks(report["lasting"]) == [(2, 0), (2, 1)]
    assert (report["auto"]["rejected"], report["auto, lasting"]["rejected"]) == ([0], [])


@pytest.mark.slow
@pytest.mark.weekly
def test_the_example_names_its_faulty_device(tmp_path):
    output = run_python(tmp_path, str(ROOT / "examples" / "lightning_faulty_device.py"))
    page = (ROOT / "docs" / "lightning.md").read_text()
    for text in (
        "step 40: rank 2 (",
        "net.0 (addmm, forward)",
        "last agreed at global_step 20",
        "1 of 3 ranks stood out",
    ):
        assert text in output
        assert text in page


@pytest.mark.parametrize("tool", [RobustDDP, RobustDDPStrategy, RobustReducer, RankWatch])
@pytest.mark.parametrize("value", [0, -1, 2.5, True, "100"])
def test_the_interval_is_a_positive_int(tool, value):
    with pytest.raises(SpecError, match=f"replay_every .* {value!r}"):
        tool(replay_every=value) if tool is RankWatch else tool("auto", 1, replay_every=value)


def test_a_process_that_spawns_ranks_can_pickle_the_callbacks():
    for tool in (RobustDDP("auto", f=1, replay_every=7), RankWatch(replay_every=7)):
        copied = pickle.loads(pickle.dumps(tool))
        assert getattr(copied, "reducer", copied)._replay_log.every == 7


def test_one_rank_is_refused(single_rank_group):
    with pytest.raises(SpecError, match=r"replay_every .* got 1"):
        RobustReducer("mean", replay_every=1).attach(nn.parallel.DistributedDataParallel(nn.Linear(1, 1)))


def pack_and_rebuild_value(value, own):
    """Return a value as a rank rebuilds it whose own call had `own`."""
    sent = inputs.Inputs(value)
    layouts = list(map(inputs.describe_tensor, sent.tensors))
    buffer = torch.zeros(inputs.count_buffer_bytes(layouts), dtype=torch.uint8)
    inputs.pack_tensors(sent.tensors, layouts, buffer)
    root = msgspec.msgpack.decode(msgspec.msgpack.encode(sent.root), type=inputs.Node)
    return inputs.rebuild_value(root, inputs.unpack_tensors(layouts, buffer), inputs.Inputs(own).objects)


def test_tensors_keep_values_dtypes_layout_and_identity():
    pictures = torch.randn(2, 3, 4, 5).to(memory_format=torch.channels_last)
    tensors = [
        torch.tensor([True, False, True]),
        pictures,
        torch.tensor(1j),
        torch.zeros(0, 3),
        torch.ones(1).expand(3),
    ]
    *received, repeated_tensor = pack_and_rebuild_value([*tensors, pictures], None)
    torch.testing.assert_close(received, tensors, rtol=0, atol=0)
    assert repeated_tensor is received[1]
    assert received[-1].stride() == (0,)
    assert repeated_tensor.stride() == pictures.stride()


def test_classes_and_other_objects_are_those_of_the_receiver():
    own_lock, cycle = threading.Lock(), []
    cycle.append(cycle)
    value = UserDict(
        x=torch.ones(2), lock=threading.Lock(), text="a\nb", huge=2**70, more=OrderedDict(k=1), cycle=cycle
    )
    own = UserDict(x=torch.zeros(5), lock=own_lock, text="", huge=2**71, more=OrderedDict(k=2), cycle=cycle)
    received = pack_and_rebuild_value(value, own)
    assert (type(received), type(received["more"])) == (UserDict, OrderedDict)
    assert (received["x"].tolist(), received["text"], received["more"]["k"]) == ([1, 1], "a\nb", 1)
    assert (received["lock"], received["huge"], len(own["x"])) == (own_lock, 2**71, 5)
    with pytest.raises(KeyError):
        pack_and_rebuild_value(value, None)


def test_one_rank_cannot_announce_any_size():
    assert _limit_sizes([50, 2**50, -1, 60, 70], 10) == [50, 0, 0, 60, 70]


@pytest.mark.parametrize("size", [8, 1000, 3 * CHUNK_SIZE + 5])
def test_a_sketch_keeps_the_size_of_an_error(size):
    values = torch.rand(size, generator=torch.Generator().manual_seed(0))
    changed = values.clone()
    changed[-1] += 1
    sketch, other = (sketch_tensor(tensor, CPU)[0].view(torch.float32) for tensor in (values, changed))
    assert 0.7 < torch.dist(sketch, other) < 1.3
    assert 0.5 < sketch.norm() / values.norm() < 2


@pytest.mark.parametrize(
    "dtype", [torch.float64, torch.float32, torch.bfloat16, torch.float16, torch.int64, torch.bool]
)
def test_a_sketch_shows_the_last_bit_of_one_value(dtype):
    values = torch.ones(CHUNK_SIZE + 6, dtype=dtype)[1:]
    values[0] = 0
    changed = values.clone()
    assert torch.equal(sketch_tensor(changed, CPU), sketch_tensor(values, CPU))
    changed.view(torch.uint8)[0] ^= 1
    assert not torch.equal(sketch_tensor(changed, CPU), sketch_tensor(values, CPU))


class ThreePassWrapper(nn.Sequential):
    """Only the second one has gradients."""

    def forward(self, x):
        for has_gradients in (False, True, False):
            with torch.set_grad_enabled(has_gradients):
                super().forward(x)


def record_replay(model, x, wrap=nn.Sequential):
    recorder = CallRecorder(wrapper := wrap(model), model, CPU)
    recorder.is_on = True
    wrapper(x)
    own_calls = recorder.pop_calls()
    (own,) = own_calls.values()
    buffer = torch.zeros(inputs.count_buffer_bytes(own.call.layouts), dtype=torch.uint8)
    inputs.pack_tensors(own.tensors, own.call.layouts, buffer)
    return Replay(model, [(own.call, buffer)], own_calls, seed=1)


def test_another_algorithm_of_a_kernel_is_no_difference():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(3, 16, 5), nn.BatchNorm2d(16), nn.ReLU(), nn.Conv2d(16, 16, 5), nn.BatchNorm2d(16))
    replay = record_replay(model, torch.rand(8, 3, 24, 24))
    record = replay.run(CPU, True, measures_sensitivity=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.backends.mkldnn, "enabled", False)
        other = record.align_rows(replay.run(CPU, True).rows)
    gains = np.fmax(record.rows["sensitivity"] / np.linalg.norm(record.rows["sketch"], axis=1).clip(1e-30), 1)
    assert not record.compare(other, gains).differs.any()
    assert replay.errors == {}


def test_a_gradient_never_reaches_the_graph_of_the_training():
    class LayerWithHiddenWeight(nn.Linear):
        def forward(self, x):
            return checkpoint(lambda x: x @ self.held[0], super().forward(x), use_reentrant=True)

    model = LayerWithHiddenWeight(8, 8)
    model.held = [model.weight]
    replay = record_replay(model, torch.randn(4, 8))
    replay.run(CPU, True)
    assert model.weight.grad is None
    assert "activation checkpoint" in replay.errors[""]


def test_a_call_with_gradients_is_preferred():
    record = record_replay(nn.Linear(8, 8), torch.randn(4, 8), ThreePassWrapper).run(CPU, False)
    assert [operation.is_backward for operation in record.operations] == [False, True]


@pytest.mark.medium
@pytest.mark.parametrize("head", [lambda x: x, lambda x: x.float().square().mean(), lambda x: x / 10_000])
def test_the_backward_pass_does_not_underflow_in_float16(head):
    class Network(nn.Sequential):
        def forward(self, x):
            return head(super().forward(x))

    with Device(0) as device:
        replay = record_replay(Network(nn.Linear(8, 32), nn.Linear(32, 32)).half(), torch.randn(32768, 8).half())
        healthy = replay.run(CPU, False)
        device.fault = Fault(PRODUCTS, True, enlarge_all)
        faulty = replay.run(CPU, False)
    differing = faulty.list_operations(faulty.compare(faulty.align_rows(healthy.rows), 1.0).differs)
    assert differing[:1] == [faulty.operations[2]]  # the gradient of the second layer's input


class FakeAttentionKernel(TorchDispatchMode):
    """Stands in for CUDA's kernel, which leaves its seeds and the padding of `logsumexp` uninitialized."""

    def __init__(self, leftover, factor=1.0):
        super().__init__()
        self.leftover, self.factor, self.max_bytes = leftover, factor, 0

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        if operator is torch.ops.aten._scaled_dot_product_efficient_attention.default:
            logsumexp = nn.functional.pad(args[0].sum(-1), (0, 6), value=torch.nan)
            return args[0].clone(), logsumexp, torch.tensor(self.leftover), torch.tensor(self.leftover)
        if operator is torch.ops.aten._scaled_dot_product_efficient_attention_backward.default:
            return self.factor * args[0] * args[6][..., :-6, None], args[0].clone(), args[0].clone(), None
        result = operator(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor):
            self.max_bytes = max(self.max_bytes, result.untyped_storage().nbytes())
        return result


@pytest.mark.parametrize("dropout", [0.0, 0.1])
def test_attention_is_compared_despite_leftovers_and_without_a_copy_of_its_mask(dropout):
    class Attention(nn.Linear):
        def forward(self, pair):
            query = super().forward(pair[0])
            return torch.ops.aten._scaled_dot_product_efficient_attention(query, query, query, pair[1], True, dropout)[
                0
            ]

    mask = torch.zeros(250).expand(2, 16, 250, 250)
    with FakeAttentionKernel(1) as kernel:
        replay = record_replay(Attention(4, 4), (torch.randn(2, 16, 250, 4), mask))
        healthy = replay.run(CPU, False, measures_sensitivity=True)
    with FakeAttentionKernel(2, factor=1.1):
        faulty = replay.run(CPU, False)
    rows = faulty.align_rows(healthy.rows)
    differing = faulty.list_operations(faulty.compare(rows, compute_gains([rows])).differs)
    assert ["attention_backward" in operation.name for operation in differing] == ([] if dropout else [True])
    assert healthy.has_attention_dropout == bool(dropout)
    assert kernel.max_bytes < mask.nbytes / 4


def test_the_uuid_is_that_of_the_gpu(monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: SimpleNamespace(uuid=f"abc-{device.index}"))
    assert (read_device_uuid(torch.device("cuda:1")), read_device_uuid(CPU)) == ("abc-1", "")
