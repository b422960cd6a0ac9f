"""A program: the example's sites train over TLS, each in a network namespace. Its argument is a folder for keys."""

import multiprocessing
import os
import runpy
import signal
import sys
from functools import partial
from itertools import permutations
from pathlib import Path

import torch
from torch.utils.data import DataLoader, Subset

from byzflow import AttackedPeer, GossipPeer, make_verdict
from byzflow.transport.keys import Keys
from tests.federation.loop_peers import flatten_model
from tests.namespaces import start_hosts

Site = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "gossip_peers.py"))["Site"]
FORK = multiprocessing.get_context("fork")
WAIT_S = 300
ATTACKER = 4


def train_sites(hosts, keys, killed=None, sizes=None):
    """Return the accuracy, the suspects and the sum of the model of the four honest sites."""
    peers = [f"{host.address}:9000" for host in hosts]
    results = FORK.Queue()
    is_missed = FORK.Event()
    is_back = FORK.Event()

    def run_site(index, is_restart):
        hosts[index].enter_network()
        site = Site(index)
        if sizes:
            site.loader = DataLoader(Subset(site.loader.dataset, range(sizes[index])), 32, shuffle=True)
        make_peer = partial(AttackedPeer, attack="sign_flip(scale=4)") if index == ATTACKER else GossipPeer
        with make_peer(site.model, peers, index, keys=keys[index].folder, timeout=WAIT_S, sizes=sizes) as peer:
            if is_restart or killed is None:
                is_back.set()
            for epoch in range(peer.round, 20):
                site.train_one_epoch()
                if epoch == 5 and index == killed and not is_restart:
                    os.kill(os.getpid(), signal.SIGKILL)
                if epoch == 8:
                    is_missed.set()
                    assert is_back.wait(WAIT_S)
                peer.mix()
        if index != ATTACKER:
            results.put((site.measure_accuracy(), make_verdict(peer).suspects, float(flatten_model(site.model).sum())))

    def start_site(index, is_restart=False):
        process = FORK.Process(target=run_site, args=(index, is_restart), daemon=True)
        process.start()
        return process

    processes = [start_site(index) for index in range(len(hosts))]
    if killed is not None:
        assert is_missed.wait(WAIT_S)
        processes.append(start_site(killed, is_restart=True))
    outcomes = [results.get(timeout=WAIT_S) for _ in range(4)]
    for process in processes:
        process.join()
    return outcomes


if __name__ == "__main__":
    torch.set_num_threads(1)
    folders = [Keys.new(f"node-{index}", Path(sys.argv[1], str(index))) for index in range(5)]
    for own, other in permutations(range(5), 2):
        folders[own].trust(f"node-{other}", folders[other].certificate)
    with start_hosts(5) as machines:
        healthy = train_sites(machines[:4], folders)
        print(f"four healthy peers: {healthy}", flush=True)
        for sizes in None, [270, 200, 100, 100, 150]:
            faulty = train_sites(machines, folders, killed=1, sizes=sizes)
            print(f"with faults and sizes={sizes}: {faulty}", flush=True)
            accuracy, _, model_sum = faulty[0]
            assert faulty == [(accuracy, ["node 4"], model_sum)] * 4
            assert accuracy > healthy[0][0] - 0.03 > 0.9
