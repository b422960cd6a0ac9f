"""The code of a peer's changes, and runs of peers with `compression`."""

import copy
import json
import math
import os
import tempfile
import threading
from contextlib import suppress

import pytest
import torch
from torch import nn

from byzflow import GossipPeer, ValidationLoss, make_verdict
from byzflow.common.arrays.numerics import view_bits
from byzflow.errors import FederationError, NotWritten, SpecError, WireError
from byzflow.peers import compressing_peer, mapped_arrays
from byzflow.peers.compression import Change, Encoder, decode_change, is_change
from byzflow.peers.module_state import State
from byzflow.transport.keys import Keys
from tests.federation.loop_peers import WAIT_S, are_equal, flatten_model, make_addresses, run_sites


def make_state(count, dtype=torch.float32):
    return State(torch.randn(count, dtype=dtype), torch.tensor([math.nan, 1.0, 2.0]).double(), torch.tensor([2**62, 1]))


def have_equal_bits(first, second):
    return all(torch.equal(view_bits(a), view_bits(b)) for a, b in zip(first, second, strict=True))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("count", [1, 127, 129, 70_000])
@pytest.mark.parametrize("bits", [8, 4])
def test_a_receiver_decodes_the_bits_that_the_sender_mixes(bits, count, dtype):
    copy_of_receiver = state = make_state(count, dtype)
    encoder = Encoder(state, bits)
    for round in range(4):
        update = 1e-3 * torch.randn(count, dtype=dtype)
        state = State(state.parameters + update, state.buffers + round // 2, state.integers + torch.tensor([round, 0]))
        inputs = copy.deepcopy(state)
        sent, change = encoder.encode(state, float(update.norm()))
        assert is_change(list(change), state)
        assert len(change.codes) == 128 * math.ceil(count / 128) * bits // 8
        copy_of_receiver = decode_change(copy_of_receiver, change)
        assert have_equal_bits(copy_of_receiver, sent)
        assert have_equal_bits(sent[1:], state[1:])
        assert have_equal_bits(state, inputs)
        assert sent.parameters.dist(state.parameters) < 2.0 ** (2 - bits) * update.norm()


def test_numbers_that_never_change_keep_their_bits_and_buffers_do_not_travel():
    state = make_state(300)
    state.parameters[:4] = torch.tensor([-0.0, 0.0, 1e-40, 3e38])
    encoder = Encoder(state, 4)
    for sign in 1, -1:
        update = sign * torch.rand(296)
        trained = state._replace(parameters=torch.cat([state.parameters[:4], state.parameters[4:] + update]))
        sent, change = encoder.encode(trained, float(update.norm()))
        assert have_equal_bits([sent.parameters[:4]], [state.parameters[:4]])
        assert [len(part) for part in change[2:]] == [0, 0, 0, 0]


def test_small_steps_arrive_although_each_mix_replaces_the_model():
    state = make_state(256)._replace(parameters=torch.zeros(256))
    update = torch.tensor([1e-5, 1e-5 / 30]).repeat(128)
    encoder = Encoder(state, 4)
    for _ in range(60):
        state, _ = encoder.encode(state._replace(parameters=state.parameters + update), float(update.norm()))
    torch.testing.assert_close(state.parameters, 60 * update, rtol=0.05, atol=0)


@pytest.mark.parametrize("value", [math.nan, math.inf, 3e38, 1e6])
def test_one_broken_round_leaves_no_error_in_the_next(value):
    state = make_state(1000)
    encoder = Encoder(state, 4)
    sent, change = encoder.encode(state._replace(parameters=value * torch.rand(1000)), 30 * min(1e37, value))
    if not math.isfinite(value):
        assert len(change.codes) == 0
        assert decode_change(state, change).parameters.isnan().all()
    update = 0.01 * torch.randn(1000)
    sent, _ = encoder.encode(state._replace(parameters=state.parameters + update), float(update.norm()))
    assert sent.parameters.dist(state.parameters + update) < update.norm() / 2


@pytest.mark.parametrize("place", [-1, 3])
def test_a_place_outside_the_buffers_is_refused(place):
    state = make_state(10)
    _, change = Encoder(state, 4).encode(state, 1.0)
    change = change._replace(buffer_places=torch.tensor([place]), buffer_values=torch.ones(1).double())
    with pytest.raises(WireError, match="buffer"):
        decode_change(state, change)


@pytest.mark.parametrize("field", Change._fields)
def test_a_part_of_another_length_or_dtype_is_no_change(field):
    state = make_state(200)
    _, change = Encoder(state, 4).encode(state, 1.0)
    part = getattr(change, field)
    for wrong in part.new_zeros(7), part.float(), part[None], None:
        assert not is_change(list(change._replace(**{field: wrong})), state)


def test_a_mapped_copy_has_no_file_name(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", None)
    vector = mapped_arrays.allocate_mapped(1 << 20, "float32")
    assert not vector.any()
    assert os.listdir(tmp_path) == []
    with suppress(FileNotFoundError), open("/proc/self/maps") as maps:
        assert str(tmp_path) in maps.read()


def make_net():
    return nn.Sequential(nn.Linear(40, 100), nn.BatchNorm1d(100), nn.ReLU(), nn.Linear(100, 1))


def draw_samples(seed, dtype=torch.float32):
    inputs = torch.randn(64, 40, generator=torch.Generator().manual_seed(seed)).to(dtype)
    return inputs, inputs[:, :4].sum(1, keepdim=True)


def train_epoch(model, seed):
    optimizer = torch.optim.SGD(model.parameters(), 0.03)
    for step in range(3):
        inputs, targets = draw_samples(3 * seed + step, model[0].weight.dtype)
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()


def measure_loss(model):
    inputs, targets = draw_samples(-1, model[0].weight.dtype)
    return float(nn.functional.mse_loss(copy.deepcopy(model).eval()(inputs), targets).detach())


def train_sites(models, folder, make_options=lambda index: {}, mixes=6, **options):
    """Return the bytes that the first peer has sent in each mix, and all verdicts."""

    def run_site(peers, index):
        audit = tempfile.mktemp(".jsonl", dir=folder)
        settings = options | make_options(index)
        with GossipPeer(models[index], peers, index, timeout=WAIT_S, audit_file=audit, **settings) as peer:
            for mix in range(mixes):
                train_epoch(models[index], 100 * index + mix)
                peer.mix()
        with open(audit) as file:
            return [json.loads(line)["sent_bytes"] for line in file], make_verdict(peer)

    sent, verdicts = zip(*run_sites(run_site, len(models)), strict=True)
    return sent[0], verdicts


@pytest.mark.medium
@pytest.mark.parametrize(
    "case", ["plain", "int8", "own seeds", "sizes", "validation", "local", "bfloat16", "float64", "TLS"]
)
def test_compressed_peers_learn_as_others_do_with_few_bytes(case, tmp_path):
    dtype = {"bfloat16": torch.bfloat16, "float64": torch.float64}.get(case, torch.float32)
    first = [make_net().to(dtype) for _ in range(4)]
    if case != "own seeds":
        first = [copy.deepcopy(first[0]) for _ in first]
    keys = [Keys.new(f"node-{index}", tmp_path / str(index)) for index in range(4 * (case == "TLS"))]
    for own in keys:
        for index, other in enumerate(keys):
            if other is not own:
                own.trust(f"node-{index}", other.certificate)
    results = {}
    for compression in None, "int8" if case == "int8" else "int4":
        models = copy.deepcopy(first)

        def make_options(index, models=models):
            if case == "validation":
                return {"validation_loss": ValidationLoss(models[index], [draw_samples(-2)], nn.MSELoss())}
            if case == "TLS":
                return {"keys": keys[index].folder}
            return {"sizes": {"sizes": [3, 1, 2, 2]}, "local": {"local": ["1.*"]}}.get(case, {})

        sent, verdicts = train_sites(models, tmp_path, make_options, compression=compression)
        assert are_equal([model[0] for model in models] if case == "local" else models)
        assert [verdict.suspects for verdict in verdicts] == 4 * [[]]
        results[compression] = measure_loss(models[0]), sum(sent[2:] if case == "own seeds" else sent)
    (plain_loss, plain_bytes), (loss, compressed_bytes) = results.values()
    assert loss < 1.1 * plain_loss < measure_loss(first[0]) / 2
    assert compressed_bytes < (0.35 if case == "int8" else 0.25) * plain_bytes


@pytest.mark.medium
def test_a_restarted_peer_catches_up_and_its_mixes_become_small_again(tmp_path):
    first = make_net()
    models = [copy.deepcopy(first) for _ in range(4)]
    meeting = threading.Barrier(4, timeout=WAIT_S)

    def run_site(peers, index):
        options = {"timeout": WAIT_S, "compression": "int4", "audit_file": tmp_path / f"{index}.jsonl"}
        if index == 0:
            with suppress(ZeroDivisionError), GossipPeer(copy.deepcopy(first), peers, index, **options):
                meeting.wait()
                raise ZeroDivisionError
            meeting.wait()
            models[0][0].reset_parameters()
        with GossipPeer(models[index], peers, index, **options) as peer:
            meeting.wait()
            for mix in range(peer.round, 6):
                if mix == 2 and index:
                    meeting.wait()
                    meeting.wait()
                train_epoch(models[index], 100 * index + mix)
                peer.mix()

    run_sites(run_site, 4)
    assert are_equal(models)
    last = json.loads((tmp_path / "0.jsonl").read_text().splitlines()[-1])
    assert len(last["weights"]) == 4
    assert last["sent_bytes"] < 0.25 * 3 * 4 * len(flatten_model(first))


@pytest.mark.medium
def test_peers_that_differ_in_it_are_refused_with_the_cause():
    def run_site(peers, index):
        peer = GossipPeer(nn.Linear(2, 2), peers, index, f=0, timeout=WAIT_S, compression=[None, "int4"][index])
        with pytest.raises(FederationError, match=r"compression is .*int4"), peer:
            pass

    run_sites(run_site, 2)


@pytest.mark.medium
def test_the_network_thread_neither_encodes_nor_decodes(tmp_path, monkeypatch):
    threads = set()

    def note_thread(function):
        return lambda *arguments: threads.add(threading.current_thread().name) or function(*arguments)

    monkeypatch.setattr(compressing_peer, "decode_change", note_thread(decode_change))
    monkeypatch.setattr(Encoder, "encode", note_thread(Encoder.encode))
    first = make_net()
    train_sites([copy.deepcopy(first) for _ in range(3)], tmp_path, mixes=1, compression="int4")
    assert threads
    assert "byzflow gossip" not in threads


@pytest.mark.medium
def test_a_full_disk_ends_the_mix_with_its_cause(monkeypatch):
    def fail(*arguments):
        raise NotWritten("no space left")

    def run_site(peers, index):
        peer = GossipPeer(copy.deepcopy(first), peers, index, f=0, timeout=WAIT_S, compression="int4")
        with peer:
            with pytest.raises(NotWritten, match="no space"):
                peer.mix()
            meeting.wait()
            peer.__exit__(NotWritten)

    first = nn.Linear(2, 2)
    meeting = threading.Barrier(2, timeout=WAIT_S)
    monkeypatch.setattr(compressing_peer, "decode_change", fail)
    run_sites(run_site, 2)


@pytest.mark.parametrize("compression", ["int2", 4, True, ["int4"]])
def test_another_compression_is_refused(compression):
    with pytest.raises(SpecError, match="compression must be"):
        GossipPeer(nn.Linear(2, 2), make_addresses(3), 0, compression=compression)
