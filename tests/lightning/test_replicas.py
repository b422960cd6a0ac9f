"""Replicas are compared and healed: the checksum and the vote alone, and real ranks in `tests.lightning.replicas`."""

import signal
from functools import partial

import pytest
import torch

from byzflow.errors import SpecError
from byzflow_lightning import RobustDDP, RobustDDPStrategy, RobustReducer
from byzflow_lightning.reducer.rendezvous import is_in_signal_handler
from byzflow_lightning.reducer.replicas import checksum
from byzflow_lightning.reducer.replicas.checksum import compute_checksum
from byzflow_lightning.reducer.replicas.healing import MAX_FLIPPED_ELEMENTS, MAX_ROUNDINGS, Rounding
from byzflow_lightning.reducer.replicas.replica_state import WEIGHTS
from byzflow_lightning.reducer.replicas.replica_vote import Digest, count_votes

CPU = torch.device("cpu")
DTYPES = (torch.float64, torch.float32, torch.bfloat16, torch.float8_e4m3fn, torch.complex64, torch.int8, torch.bool)


def make_random_bytes(count):
    return torch.randint(256, (count,), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_each_flipped_bit_changes_the_checksum(dtype):
    memory = make_random_bytes(4 * dtype.itemsize)
    tensors = [memory.view(dtype)[0], torch.empty(0, dtype=dtype), memory.view(dtype)[1:]]
    healthy = compute_checksum(tensors, CPU)
    for bit in range(8 * len(memory)):
        memory[bit // 8] ^= 1 << bit % 8
        assert not compute_checksum(tensors, CPU).equal(healthy), bit
        memory[bit // 8] ^= 1 << bit % 8
    assert compute_checksum(tensors, CPU).equal(healthy)


LAYOUTS = {
    "plain": lambda x: x,
    "unaligned": lambda x: x[1:],
    "transposed": lambda x: x.view(300, 200).T,
    "channels last": lambda x: x.view(10, 20, 30, 10).permute(0, 3, 1, 2),
    "with gaps": lambda x: x.view(300, 200)[:, ::2],
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_large_tensors_count_whole_and_take_bounded_memory(layout, monkeypatch):
    monkeypatch.setattr(checksum, "MAX_JOINED_BYTES", 20_000)
    monkeypatch.setattr(checksum, "MIN_IN_PLACE_BYTES", 10_000)
    tensor = LAYOUTS[layout](make_random_bytes(240_000).view(torch.int32))
    healthy = compute_checksum([tensor], CPU)
    for position in (0, 1, 1017, tensor.numel() // 2, tensor.numel() - 1):
        for bit in (1, -(2**31)):
            index = torch.unravel_index(torch.tensor(position), tensor.shape)
            tensor[index] ^= bit
            assert not compute_checksum([tensor], CPU).equal(healthy)
            tensor[index] ^= bit
    copies = [block for block in checksum._iterate_blocks([tensor]) if block.untyped_storage().nbytes() != 240_000]
    assert max(block.nbytes for block in copies) <= 40_000 + 2 * checksum.ROW_BYTES


def test_changes_that_keep_the_sum_change_the_checksum():
    weight, other = torch.randn(2, 512, 512, generator=torch.Generator().manual_seed(0))
    nudged = weight.clone()
    nudged.view(torch.int32)[0, [0, 2]] += torch.tensor([1, -1], dtype=torch.int32)
    variants = [[weight, other], [other, weight], *([x, other] for x in (nudged, -weight, 2 * weight, weight.flip(0)))]
    assert len({tuple(compute_checksum(tensors, CPU).tolist()) for tensors in variants}) == len(variants)


def vote_on_digests(*columns, section=WEIGHTS):
    """A column has a letter for each rank's digest of one value; "-" is a missing one."""
    replicas = [
        {WEIGHTS: {}} | {section: {str(k): Digest(letter.encode()) for k, letter in enumerate(row) if letter != "-"}}
        for row in zip(*columns, strict=True)
    ]
    vote = count_votes(replicas, ())
    return [difference.minority for difference in vote.differences], bool(vote.split)


@pytest.mark.parametrize(
    ("columns", "minorities", "is_split"),
    [
        (["aaaa"], [], False),
        (["baa"], [[0]], False),
        (["aaba", "aa-a"], [[2], [2]], False),
        (["baaaa", "aaaac"], [[0], [4]], False),
        (["a---"], [], False),
        (["ab"], [], True),
        (["aabb"], [], True),
        (["aabc"], [], True),
        (["baaa", "abaa"], [], True),
        (["baaa", "abcd"], [], True),
    ],
)
def test_only_a_minority_of_whole_replicas_is_named(columns, minorities, is_split):
    assert vote_on_digests(*columns) == (minorities, is_split)


def test_the_state_of_an_unknown_optimizer_alone_names_nobody():
    assert vote_on_digests("baaa", section="torch.optim.adam.Adam w 1") == ([[0]], False)
    assert vote_on_digests("baaa", section="muon.Muon w 1") == ([], False)


@pytest.mark.parametrize(
    ("size", "count", "roundings", "is_excused"),
    [
        (100, MAX_FLIPPED_ELEMENTS + 1, MAX_ROUNDINGS, True),
        (100, MAX_FLIPPED_ELEMENTS, 1, False),
        (100, 100, MAX_ROUNDINGS + 1, False),
        (100, 100, torch.nan, False),
        (20_000, 20, 1, False),
        (20_000, 21, 1, True),
    ],
)
def test_only_many_small_differences_are_rounding(size, count, roundings, is_excused):
    own, rounding = torch.ones(size), Rounding()
    own[:count] += roundings * torch.finfo().eps
    rounding.add_value(own, torch.ones(size))
    assert rounding.explains_differences() == is_excused


@pytest.mark.parametrize("kind", [RobustDDP, RobustDDPStrategy, RobustReducer])
@pytest.mark.parametrize("every", [0, False, 2.5])
def test_the_interval_is_a_positive_int_or_none(kind, every):
    with pytest.raises(SpecError, match=f"compare_every.*None.*{every}"):
        kind(f=1, compare_every=every)


class RecordingSignalHandler:
    def __init__(self):
        self.answers = []

    def __call__(self, *_):
        self.answers.append(is_in_signal_handler())


@pytest.mark.skipif(not hasattr(signal, "SIGUSR2"), reason="needs a signal for users")
@pytest.mark.parametrize("wrap", [lambda h: h, lambda h: h.__call__, partial, lambda h: lambda *_: h()])
def test_a_signals_handler_is_recognized(wrap):
    handler = RecordingSignalHandler()
    previous = signal.signal(signal.SIGUSR2, wrap(handler))
    try:
        signal.raise_signal(signal.SIGUSR2)
        assert not is_in_signal_handler()
    finally:
        signal.signal(signal.SIGUSR2, previous)
    assert handler.answers == [True]


# Real ranks


@pytest.fixture
def replica_reports(run_on_ranks):
    return run_on_ranks(4, "replicas")


@pytest.fixture
def hybrid_reports(run_on_ranks):
    return run_on_ranks(6, "replicas")


def assert_replica_repaired(result, rank, evidence, replicas=1):
    """One line names the rank, and then there are only as many different replicas as there are shards."""
    (line,) = result["lines"]
    assert all(part in line for part in (f"rank {rank} ", evidence, "repaired")), line
    assert len(set(result["replicas"])) == replicas


@pytest.mark.slow
def test_a_sound_training_stays_the_same_and_silent(replica_reports):
    assert replica_reports["loops"]["sound"] == replica_reports["loops"]["sound, never compared"]
    assert replica_reports["loops"]["sound"]["lines"] == replica_reports["trainers"]["sound"]["lines"] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "rank", "evidence"),
    [
        *(("low bit of exp_avg", rank, "exp_avg of last.weight") for rank in (0, 2)),
        *(("exponent of exp_avg_sq", rank, "exp_avg_sq of last.weight") for rank in (0, 2)),
        ("step", 0, "step of last.weight"),
        ("lr", 0, "lr of group 0"),
        ("betas", 0, "betas of group 0"),
        ("lost state", 0, "state of Adam"),
    ],
)
def test_a_fault_in_the_optimizer_that_is_healed_before_its_step_leaves_no_trace(
    replica_reports, fault, evidence, rank
):
    result = replica_reports["loops"][f"{fault} on rank {rank}"]
    assert_replica_repaired(result, rank, evidence)
    assert result["replicas"] == replica_reports["loops"]["sound"]["replicas"]


@pytest.mark.slow
@pytest.mark.parametrize("rank", [0, 2])
@pytest.mark.parametrize("bit", ["low bit", "exponent"])
def test_a_flipped_bit_in_a_weight_is_named_and_healed(replica_reports, bit, rank):
    result = replica_reports["loops"][f"{bit} of a weight on rank {rank}"]
    assert_replica_repaired(result, rank, "weights (first.weight)")
    assert result["finite"]
    assert len(set(replica_reports["loops"]["not compared"]["replicas"])) == 2


@pytest.mark.slow
@pytest.mark.parametrize("case", ["NaN", "NaN with overlap"])
def test_a_rejected_rank_is_compared_at_once(replica_reports, case):
    assert_replica_repaired(replica_reports["loops"][case], 0, "first.weight")
    assert replica_reports["loops"][case]["rejected"] == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "rank", "evidence"),
    [
        ("wrong step", 1, "last.weight"),
        ("skipped step", 1, "state of Adam"),
        ("frozen", 0, "frozen weights (average)"),
        ("own optimizer", 0, "moments of last.weight[0]"),
        ("rounding and a flip", 0, "weights"),
        ("malformed digests", 1, "weights"),
    ],
)
def test_other_faults_are_healed_once_and_for_all(replica_reports, case, rank, evidence):
    assert_replica_repaired(replica_reports["loops"][case], rank, evidence)


@pytest.mark.slow
def test_rounding_is_healed_in_silence_and_costs_no_average(replica_reports):
    assert replica_reports["loops"]["rounding"]["lines"] == []
    assert len(set(replica_reports["loops"]["rounding"]["replicas"])) == 1
    (line,) = replica_reports["loops"]["rounding and an average"]["lines"]
    assert all(part in line for part in ("(average)", "stays"))


@pytest.mark.slow
def test_a_rank_that_drifts_is_healed_each_time_and_should_be_replaced(replica_reports):
    first, second = replica_reports["loops"]["drift"]["lines"]
    assert "rank 3 " in first
    assert all(part in second for part in ("rank 3 ", "2 times", "replace the device"))
    assert len(set(replica_reports["loops"]["drift"]["replicas"])) == 1


@pytest.mark.slow
def test_bytes_without_the_majoritys_digest_are_never_taken(replica_reports):
    loops, healthy = replica_reports["loops"], replica_reports["loops"]["sound"]["replicas"]
    assert_replica_repaired(loops["lying source"], 2, "exp_avg")
    assert loops["lying source"]["replicas"] == healthy
    (line,) = loops["all sources lie"]["lines"]
    assert "rank 2 " in line
    assert "repair failed" in line
    assert loops["all sources lie"]["replicas"] == loops["not healed"]["replicas"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "lines"),
    [
        ("noise on each rank", 1),
        ("half of the ranks", 1),
        ("two ranks", 1),
        ("average on rank 0", 1),
        ("ignored by DDP", 0),
        ("sharded state", 0),
        ("notes in the optimizer", 0),
    ],
)
def test_replicas_that_differ_on_purpose_are_left_alone(replica_reports, program, lines):
    compared, baseline = replica_reports["on_purpose"][program]
    assert compared["replicas"] == baseline["replicas"]
    assert len(set(baseline["replicas"])) > 1
    assert len(compared["lines"]) == lines


@pytest.mark.slow
def test_a_gathering_aggregators_state_is_healed_too(replica_reports):
    assert "state of the reducer" in replica_reports["aggregator_state"]["lines"][0]
    assert len(set(replica_reports["aggregator_state"]["replicas"])) == 1


@pytest.mark.slow
def test_a_loop_compares_all_models_before_it_saves_and_one_rank_alone_does_not_hang(replica_reports):
    result = replica_reports["fabric_with_two_models"]
    assert result["healed"]
    assert "rank 0 " in result["lines"][0]
    (line,) = result["alone"]
    assert "not compared" in line


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "rank"), [("exponent of a weight", 0), ("low bit of a weight", 2), ("exponent of exp_avg_sq", 0)]
)
def test_a_checkpoint_after_a_flipped_bit_resumes_as_one_without(replica_reports, fault, rank):
    result = replica_reports["trainers"][f"{fault} on rank {rank}"]
    assert_replica_repaired(result, rank, "step 2")
    assert result["replicas"] == replica_reports["trainers"]["sound"]["replicas"]


@pytest.mark.slow
def test_a_checkpoint_has_the_majoritys_loss_scale(replica_reports):
    assert_replica_repaired(replica_reports["trainers"]["scaler"], 0, "loss scale")
    assert replica_reports["trainers"]["scaler"] | {"lines": []} == replica_reports["trainers"]["sound scaler"]


@pytest.mark.slow
def test_fit_ends_with_equal_replicas_and_later_changes_of_the_program_stay(replica_reports):
    assert_replica_repaired(replica_reports["end_of_fit"], 0, "last.weight")
    assert replica_reports["end_of_fit"]["flip"]
    assert replica_reports["end_of_fit"]["program"]


@pytest.mark.slow
def test_checkpoints_on_errors_and_signals_wait_for_no_comparison(replica_reports):
    assert replica_reports["emergency_checkpoints"] == {"comparisons": 0, "files": ["error.ckpt", "signal.ckpt"]}


@pytest.mark.slow
@pytest.mark.weekly
def test_hybrid_sharding_heals_a_shard_from_the_other_replicas(hybrid_reports):
    assert hybrid_reports["sound"]["lines"] == []
    assert_replica_repaired(hybrid_reports["weight"], 0, "first.weight", replicas=2)
    assert_replica_repaired(hybrid_reports["NaN"], 5, "first.weight", replicas=2)
    for case in ("state", "lost state"):
        assert_replica_repaired(hybrid_reports[case], 3, "state of Adam", replicas=2)
        assert hybrid_reports[case]["replicas"] == hybrid_reports["sound"]["replicas"]
    healthy, flipped = hybrid_reports["checkpoints"]
    assert flipped["checkpoint"] == healthy["checkpoint"]
    assert "rank 1 " in flipped["lines"][0]


@pytest.mark.slow
@pytest.mark.weekly
def test_fsdp_says_once_where_it_has_too_few_copies(hybrid_reports):
    (two_copies_line,), (one_copy_line,) = hybrid_reports["two replicas"]["lines"], hybrid_reports["no copies"]["lines"]
    assert "ranks 1, 4 differ" in two_copies_line
    assert "one copy" in one_copy_line


@pytest.mark.slow
@pytest.mark.weekly
def test_the_older_fsdp_is_healed_or_only_watched(hybrid_reports):
    for case in ("FSDP1", "FSDP1 with original parameters"):
        assert_replica_repaired(hybrid_reports[case], 3, "weights", replicas=2)
    watched = hybrid_reports["FSDP1 watched"]
    assert (list(watched["suspects"]), len(watched["lines"]), len(set(watched["replicas"]))) == (["3"], 1, 3)
