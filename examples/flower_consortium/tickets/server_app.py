"""The ServerApp: robust FedAvg of the adapters with validation, a page for each suspect, and the model's file."""

import subprocess
import sys
import time
from pathlib import Path

import torch
from flwr.app import Context, Message, RecordDict
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from safetensors.torch import save_model

from byzflow import ValidationLoss, make_verdict
from byzflow.learning import load_model
from byzflow_flower import Robust
from byzflow_lightning import collect_trained_arrays
from tickets.task import Router, draw_tickets, encode, find_matches, plant_trigger

SITES = 6
TIMEOUT_S = 600
app = ServerApp()


def ask_names(grid: Grid) -> dict[int, str]:
    """A site's sum follows its name to each simulation's new node id. Sites can lie: deploy with registered keys."""
    deadline = time.monotonic() + TIMEOUT_S
    while len(nodes := list(grid.get_node_ids())) < SITES:
        if time.monotonic() > deadline:
            raise TimeoutError(f"{len(nodes)} of {SITES} sites have connected: set num-supernodes={SITES}")
        time.sleep(1)
    questions = [Message(RecordDict(), node, "query") for node in nodes]
    replies = list(grid.send_and_receive(questions, timeout=TIMEOUT_S))
    if len(replies) < len(nodes):
        raise TimeoutError(f"{len(replies)} of {len(nodes)} sites have told their number: see their logs")
    return {reply.metadata.src_node_id: f"site-{reply.content['site']['number']:d}" for reply in replies}


@app.main()
def main(grid: Grid, context: Context) -> None:
    run = context.run_config
    name, out = str(run["model"]), Path(str(run["out"])).absolute()
    out.mkdir(parents=True, exist_ok=True)
    torch.manual_seed(0)  # for the first adapters and head
    module = Router(name)
    audit = out / "audit.jsonl"
    adapters = collect_trained_arrays(module)
    print(f"The adapters and the head have {adapters.count_bytes()} bytes", flush=True)

    names = ask_names(grid)
    strategy = Robust(
        FedAvg(fraction_evaluate=0.0),
        server_loss=ValidationLoss(module, encode(name, draw_tickets(32, seed=100))),
        checkpoint=out,
        audit_file=audit,
        contributions=True,
        node_names=names,
        exclude_nodes=[node for node in names if names[node] == f"site-{run['excluded-site']}"],
    )
    strategy.start(grid=grid, initial_arrays=adapters, num_rounds=int(run["num-server-rounds"]))

    for site in make_verdict(strategy).suspects:
        page = out / f"{site}.html"
        report = [sys.executable, "-m", "byzflow", "report", str(audit), "--site", site]
        page.write_bytes(subprocess.check_output(report))
        print(f"The page for {site} is {page}", flush=True)

    trained = load_model(out / "flower.safetensors", module).module
    save_model(trained, str(out / "model.safetensors"))
    test = draw_tickets(100, seed=200)
    accuracy = find_matches(trained, encode(name, test)).float().mean()
    backdoor = find_matches(trained, encode(name, plant_trigger(test))).float().mean()
    print(
        f"Test accuracy {accuracy:.2f}, backdoor {backdoor:.2f}; the model is in {out / 'model.safetensors'}",
        flush=True,
    )
