"""Four peers fine-tune distilgpt2 over TLS, each in a network namespace with a throttled uplink.

    PYTHONPATH=.venv/hub python -m benchmarks.accuracy.gossip_language [--compression int4] [--mbit 200]

Peer 3 reverses its updates, and peer 1 is killed and restarted. The text is that of Python's `help`.
It needs Linux, root, transformers and 16 GB of memory.
"""

import argparse
import hashlib
import json
import logging
import multiprocessing
import os
import signal
import sys
import tempfile
from functools import partial
from itertools import permutations
from pathlib import Path
from pydoc_data.topics import topics
from statistics import median
from typing import Any

import torch

from byzflow import AttackedPeer, GossipPeer, make_verdict
from byzflow.transport.keys import Keys
from tests.namespaces import Host, start_hosts

MODEL = "distilbert/distilgpt2"
PEERS = 4
RESTARTED = 1
ATTACKER = 3
MIXES = 6
KILLED_IN_MIX = 1  # from 0; it misses that one
STEPS = 2
BATCH_SHAPE = 2, 64
TEST_BATCHES = 8
TIMEOUT_S = 1800
FORK = multiprocessing.get_context("fork")


def load_batches() -> torch.Tensor:
    from transformers import AutoTokenizer

    text = "\n".join(topics[name] for name in sorted(topics))
    tokens = torch.tensor(AutoTokenizer.from_pretrained(MODEL)(" ".join(text.split()), verbose=False)["input_ids"])
    rows = tokens.unfold(0, BATCH_SHAPE[1], BATCH_SHAPE[1])
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))
    return rows[order[: BATCH_SHAPE[0] * (TEST_BATCHES + PEERS * MIXES * STEPS)]].view(-1, *BATCH_SHAPE)


@torch.no_grad()
def measure_loss(model: Any, batches: torch.Tensor) -> float:
    return float(torch.stack([model(batch, labels=batch).loss for batch in batches[:TEST_BATCHES]]).mean())


def train_epoch(model: Any, batches: torch.Tensor) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
    for batch in batches:
        model(batch, labels=batch).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()


def describe_result(peer: GossipPeer, model: Any, audit: Path) -> dict[str, Any]:
    digest = hashlib.sha256()
    for parameter in model.parameters():
        digest.update(parameter.detach().numpy().data)
    rounds = [json.loads(line) for line in audit.read_text().splitlines()]
    verdict = make_verdict(peer)
    return {
        "model": digest.hexdigest()[:8],
        "suspects": verdict and verdict.suspects,
        "median MB sent": round(median(line["sent_bytes"] for line in rounds) / 1e6),
    }


def train_peers(hosts: list[Host], folder: Path, compression: str | None) -> None:
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(MODEL).eval()  # without dropout, so that two runs can be compared
    batches = load_batches()
    print(json.dumps({"first loss": measure_loss(model, batches)}), flush=True)
    keys = [Keys.new(f"node-{index}", folder / str(index)) for index in range(PEERS)]
    for own, other in permutations(range(PEERS), 2):
        keys[own].trust(f"node-{other}", keys[other].certificate)
    peers = [f"{host.address}:9000" for host in hosts]
    has_missed_mix = FORK.Event()
    is_back = FORK.Event()

    def run_site(index: int, is_restart: bool) -> None:
        logging.basicConfig(format=f"peer {index}: %(message)s")
        hosts[index].enter_network()
        audit = folder / f"{index}-{is_restart}.jsonl"
        make_peer = partial(AttackedPeer, attack="sign_flip(scale=4)") if index == ATTACKER else GossipPeer
        options = {"keys": keys[index].folder, "timeout": TIMEOUT_S, "compression": compression, "audit_file": audit}
        with make_peer(model, peers, index, **options) as peer:
            if is_restart:
                is_back.set()
            for mix in range(peer.round, MIXES):
                if (index, mix) == (RESTARTED, KILLED_IN_MIX):
                    os.kill(os.getpid(), signal.SIGKILL)
                if mix == KILLED_IN_MIX + 1:
                    has_missed_mix.set()
                    is_back.wait(TIMEOUT_S)
                train_epoch(model, batches[TEST_BATCHES:].view(PEERS, MIXES, STEPS, *BATCH_SHAPE)[index, mix])
                peer.mix()
                print(f"peer {index}: mix {mix + 1} of {MIXES}", file=sys.stderr, flush=True)
        if index != ATTACKER:
            result = {"peer": index, "loss": measure_loss(model, batches)} | describe_result(peer, model, audit)
            print(json.dumps(result), flush=True)

    processes = [FORK.Process(target=run_site, args=(index, False), daemon=True) for index in range(PEERS)]
    for process in processes:
        process.start()
    has_missed_mix.wait(TIMEOUT_S)
    processes.append(FORK.Process(target=run_site, args=(RESTARTED, True), daemon=True))
    processes[-1].start()
    for process in processes:
        process.join()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--compression", choices=["int8", "int4"])
    parser.add_argument("--mbit", type=int, default=200, help="each peer's uplink, in Mbit/s")
    options = parser.parse_args()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder, start_hosts(PEERS) as hosts:
        for host in hosts:
            host.slow_down(options.mbit)
        train_peers(hosts, Path(folder), options.compression)


if __name__ == "__main__":
    main()
