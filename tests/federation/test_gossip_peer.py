"""`GossipPeer` in a user's own loop. Only the test with network namespaces connects beyond loopback."""

import logging
import math
import signal
import subprocess
import sys
import threading
from contextlib import suppress

import psutil
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from byzflow import GossipPeer, make_verdict, upgrade
from byzflow.errors import FederationError, ModelError, QuorumLost, SpecError
from byzflow.peers.loop_peer import LoopPeer
from byzflow.peers.module_state import ModuleState
from byzflow.transport.keys import Keys
from tests import namespaces
from tests.docs.pages import ROOT, find_code_blocks
from tests.federation.loop_peers import WAIT_S, are_equal, make_addresses, make_models, run_sites, shift_model
from tests.ports import free_port


def list_warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def list_resources():
    return {*threading.enumerate(), *(link.laddr for link in psutil.Process().net_connections())}


@pytest.mark.parametrize(("count", "f"), [(3, None), (2, 0)])
def test_healthy_peers_end_quietly_with_one_model(count, f, caplog):
    models = make_models(count)
    norm = models[0][0].weight.norm().item()
    caplog.set_level(logging.INFO, "byzflow")

    def run_site(peers, index):
        model = models[index]
        address = model[0].weight.data_ptr()
        with GossipPeer(model, peers, index, f=f, timeout=WAIT_S) as peer:
            assert model[0].weight.norm().item() == pytest.approx(norm, rel=0.1)
            for _ in range(3):
                shift_model(model)
                model[1].running_mean += index
                peer.mix()
        assert model[0].weight.data_ptr() == address
        assert make_verdict(peer).findings == ()

    run_sites(run_site, count)
    assert are_equal(models)
    assert models[0][1].bias.tolist() == pytest.approx([3] * 20)
    assert models[0][1].running_mean.tolist() == [1.5 * (count - 1)] * 20
    assert caplog.text.count("Verdict of rounds 1 to 3") == count
    assert list_warnings(caplog) == []


@pytest.mark.parametrize(("step", "kind"), [(-4.0, "suspect"), (math.nan, "rejected")])
def test_a_faulty_peer_is_named_and_one_that_ends_early_is_only_missing(step, kind):
    models = make_models(5)

    def run_site(peers, index):
        with GossipPeer(models[index], peers, index, timeout=WAIT_S) as peer:
            for _ in range(5 if index == 3 else 7):
                shift_model(models[index], step if index == 4 else 1.0)
                peer.mix()
        return [(finding.participant, finding.kind) for finding in make_verdict(peer).findings]

    named = [("node 4", kind), ("node 3", "missing")]
    assert run_sites(run_site, 5)[:4] == [named, named, named, named[:1]]
    assert are_equal(models)
    assert models[0][1].bias.min() > 6


@pytest.mark.slow
def test_a_stalled_peer_costs_one_wait_and_gets_the_final_model(caplog):
    models = make_models(4)
    ended = threading.Barrier(4, timeout=WAIT_S)

    def run_site(peers, index):
        with GossipPeer(models[index], peers, index, timeout=10) as peer:
            if index == 3:
                ended.wait()
            for _ in range(3):
                shift_model(models[index], 1 + index / 10)
                peer.mix()
                assert peer.finished == (index == 3)
        if index != 3:
            ended.wait()

    run_sites(run_site, 4)
    assert are_equal(models)
    assert caplog.text.count("node 3 sent no model") == 3


def test_a_peer_leaves_nothing_after_an_exception_and_catches_up_after_its_restart():
    crashing, *models = make_models(5)
    meeting = threading.Barrier(4, timeout=WAIT_S)
    before = list_resources()

    def run_site(peers, index):
        if index == 0:
            with suppress(ZeroDivisionError), GossipPeer(crashing, peers, index):
                meeting.wait()
                raise ZeroDivisionError
            meeting.wait()
        with GossipPeer(models[index], peers, index, timeout=WAIT_S) as peer:
            if index:
                meeting.wait()
                for _ in range(3):
                    shift_model(models[index])
                    peer.mix()
                meeting.wait()
            meeting.wait()
            assert peer.round == 3
            assert models[index][1].bias.tolist() == pytest.approx([3] * 20)
            shift_model(models[index])
            peer.mix()
        assert make_verdict(peer).last_round == 4

    run_sites(run_site, 4)
    assert are_equal(models)
    assert list_resources() <= before


@pytest.mark.skipif(sys.platform == "win32", reason="needs pthread_kill")
def test_ctrl_c_leaves_no_thread_or_socket(monkeypatch):
    wait_until = LoopPeer._wait_until

    def interrupt_wait(*arguments):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        return wait_until(*arguments)

    monkeypatch.setattr(LoopPeer, "_wait_until", interrupt_wait)
    before = list_resources()
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt), GossipPeer(nn.Linear(2, 2), make_addresses(3), 0):
            pass
    finally:
        signal.signal(signal.SIGINT, handler)
    assert list_resources() <= before


def test_a_lone_peer_names_the_missing_ones():
    peer = GossipPeer(nn.Linear(2, 2), make_addresses(3), 0, timeout=0.01)
    with pytest.raises(QuorumLost, match=r"timeout=0\.01.*node 1.*node 2"), peer:
        pass
    with pytest.raises(FederationError, match="inside `with"):
        peer.mix()


@pytest.mark.parametrize(("odd", "cause"), [(0, "architecture"), (2, "peer list"), (1, "frozen parameters")])
def test_another_setup_is_refused_with_its_cause(odd, cause, caplog):
    models = make_models(3)
    for model in models:
        model[1].requires_grad_(False)
    if cause == "architecture":
        models[odd] = nn.Linear(2, 2)
    elif cause == "frozen parameters":
        models[odd][1].bias += 1

    def run_site(peers, index):
        if index == odd and cause == "peer list":
            peers = [*peers[:2], *make_addresses(1)]
        try:
            with GossipPeer(models[index], peers, index, timeout=30) as peer:
                peer.mix()
        except FederationError as error:
            return str(error)
        return ""

    errors = run_sites(run_site, 3)
    assert cause in errors.pop(odd)
    assert errors == ["", ""]
    assert sum(cause in line and f"without node {odd}" in line for line in list_warnings(caplog)) == 2


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"peers": "127.0.0.1:1"}, "peers must"),
        ({"peers": ["127.0.0.1:1", "127.0.0.1"]}, r"peers\[1\]"),
        ({"peers": ["127.0.0.1:1"] * 3}, "twice"),
        ({"peers": ["127.0.0.1:1", "127.0.0.1:2"], "f": 1}, "f=1 needs 3.*f=0"),
        ({"peers": ["127.0.0.1:1", "127.0.0.1:2", "peer.invalid:3"]}, "peer.invalid.*keys"),
        ({"bind_host": "0.0.0.0"}, "0.0.0.0.*keys"),
        ({"index": 3}, "index.*got 3"),
        ({"f": -1}, "f must"),
        ({"timeout": math.nan}, "timeout.*nan"),
    ],
)
def test_wrong_arguments_are_refused_before_any_connection(options, message):
    with pytest.raises(SpecError, match=message):
        GossipPeer(nn.Linear(2, 2), **{"peers": make_addresses(3), "index": 0} | options)


def test_a_pickled_peer_of_0_12_keeps_its_verdict_and_joins_again():
    """Version 0.12.0 wrote it after three rounds, in which peer 2 sent NaN."""
    with (ROOT / "tests" / "data" / "inputs" / "gossip_peer_0.12.pickle").open("rb") as file:
        peer = upgrade.load(file)
    verdict = make_verdict(peer)
    assert verdict.last_round == 3
    assert [(finding.participant, finding.kind) for finding in verdict.findings] == [("node 2", "rejected")]

    def run_site(peers, index):
        site = GossipPeer(nn.Linear(2, 1), peers, index)
        if index == 0:  # its ports may be in use by now
            peer._addresses = site._addresses
            site = peer
        with site:
            site.mix()
        return make_verdict(site).last_round

    assert run_sites(run_site, 3) == [1, 1, 1]


def test_keys_must_trust_each_peer(tmp_path):
    keys = Keys.new("node-0", tmp_path / "keys")
    with pytest.raises(SpecError, match="trust node-1"):
        GossipPeer(nn.Linear(2, 2), make_addresses(3), 0, keys=keys.folder)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64])
def test_frozen_parameters_stay_out_of_the_state(dtype):
    model = nn.Linear(3, 2, dtype=dtype)
    model.weight.requires_grad_(False)
    bias = model.bias.detach().clone()
    module = ModuleState(model)
    state = module.read()
    assert len(state.parameters) == 2
    shift_model(model)
    module.load(state)
    torch.testing.assert_close(model.bias.data, bias, rtol=0, atol=0)
    model.weight.requires_grad_(True)
    with pytest.raises(ModelError, match="weight was unfrozen"):
        module.read()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="forks")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_second_run_can_follow_while_a_loader_keeps_its_workers(caplog):
    loader = DataLoader(range(2), num_workers=1, persistent_workers=True, multiprocessing_context="fork")
    models = [nn.Linear(2, 2) for _ in range(3)]

    def read_loader():
        """A process that was forked from a pool's thread tries to join that thread at its exit, and fails."""
        reader = threading.Thread(target=list, args=(loader,))
        reader.start()
        reader.join()

    meeting = threading.Barrier(3, read_loader, WAIT_S)

    def run_site(peers, index):
        for _ in range(2):
            with GossipPeer(models[index], peers, index, timeout=WAIT_S) as peer:
                meeting.wait()
                peer.mix()
            meeting.wait()

    try:
        run_sites(run_site, 3)
    finally:
        loader._iterator._shutdown_workers()
    assert list_warnings(caplog) == []


@pytest.mark.slow
def test_the_loop_of_the_guide_runs_on_loopback():
    models = make_models(3)
    names = {"train_one_epoch": shift_model}
    exec(find_code_blocks((ROOT / "docs" / "gossip.md").read_text(), "python")[0].text, names)
    names["PEERS"] = make_addresses(3)
    run_sites(lambda peers, index: names["train"](models[index], index, keys=None), 3)
    assert are_equal(models)


@pytest.mark.weekly
@pytest.mark.slow
def test_the_example():
    ports = [str(free_port()) for _ in range(5)]
    output = subprocess.check_output([sys.executable, ROOT / "examples" / "gossip_peers.py", *ports], text=True)
    assert output.count("suspects: ['node 4']") == 4


@pytest.mark.weekly
@pytest.mark.slow
def test_five_hosts_withstand_a_reversing_and_a_restarted_peer(tmp_path):
    if reason := namespaces.find_skip_reason():
        pytest.skip(reason)
    subprocess.run([sys.executable, "-m", "tests.federation.gossip_hosts", tmp_path], cwd=ROOT, check=True)
