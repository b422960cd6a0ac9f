"""A server and three ranks that began with "auto", and the kept rounds of that server."""

from pathlib import Path

from safetensors.torch import load_file

import byzflow
from byzflow_lightning import RobustDDP

from .lightning_tools import Slope, make_loader, make_trainer
from .slow_ranks import GRADIENTS
from .slow_server import make_arguments
from .stored_fits import write_visits
from .tools import program, read_output, run_in_forks, run_on_ranks

FILE = """
federation = {rounds = 3, quorum = 3, patience = 600, deadline = 600}
nodes.count = 3
data = {name = "none.csv", label = "ill", partition = "own", person = "patient"}
model = {name = "softmax", file = "model.safetensors"}
aggregation = {aggregator = "auto", f = 1}
server = {host = "127.0.0.1", bind_host = "127.0.0.1"}
"""


def run_nodes(folder, rounds, *server_words):
    """Only the server knows of the checkpoint, as on separate machines."""
    common = [*make_arguments(), f"--set=federation.rounds={rounds}"]
    server = ["--id=server", f"--set=federation.checkpoint={folder}", "--set=federation.keep_checkpoints=true"]
    nodes = [[*server, *server_words], *([f"--id={k}", f"--set=data.name=visits/{k}.csv"] for k in range(3))]
    run_in_forks(lambda rank: read_output(*common, *nodes[rank]), len(nodes))
    return load_file("model.safetensors")


def fit(rank, epochs, checkpoint=None):
    module, callback = Slope(size=2), RobustDDP("auto", f=1)
    ranks = {"strategy": "ddp", "devices": 3, "use_distributed_sampler": False}
    trainer = make_trainer(max_epochs=epochs, callbacks=[callback], **ranks)
    trainer.fit(module, make_loader([GRADIENTS[rank]] * 2), ckpt_path=checkpoint)
    if checkpoint is None:
        trainer.save_checkpoint("ddp.ckpt")
    return {"w": module.w, "rule": str(callback.reducer.aggregator)}


def exclude_rank(rank):
    """Rank 2 is faulty for 30 steps, and healthy until its exclusion has ended."""
    ranks = {"strategy": "ddp", "devices": 3, "use_distributed_sampler": False}
    callback = RobustDDP("auto", f=1, audit_file="faults.jsonl", exchangeable=True)
    trainer = make_trainer(max_epochs=1, callbacks=[callback], **ranks)
    trainer.fit(Slope(size=2), make_loader([GRADIENTS[rank]] * 30 + [GRADIENTS[0]] * 170))


def store():
    write_visits(3)
    Path("star.toml").write_text(FILE)
    run_nodes("saved", 3)
    run_on_ranks(lambda rank: fit(rank, 1))
    run_on_ranks(exclude_rank)
    for file in (Path("model.safetensors"), *Path().rglob("*.previous")):
        file.unlink()


@program
def nodes_resume_from_a_kept_round_with_their_rule_and_split():
    read_output("rewind", "saved", "--round", "2", "--to", "rewound")
    return run_nodes("rewound", 5, "--resume")


@program
def ranks_resume_with_their_rule():
    return {"ranks": run_on_ranks(lambda rank: fit(rank, 2, "ddp.ckpt"))}


@program
def fault_log_has_an_exclusion_and_its_end():
    (finding,) = byzflow.make_verdict("faults.jsonl").findings
    return {word: word in finding.evidence for word in ("excluded", "returned")}
