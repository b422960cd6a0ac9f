"""The ServerApp: robust FedAvg of the adapters with validation, a page for each suspect, and the model's file."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import torch
from flwr.app import Context
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from safetensors.torch import save_model

from byzflow import ValidationLoss, make_verdict
from byzflow.learning import load_model
from byzflow_flower import Robust
from byzflow_lightning import collect_trained_arrays
from tickets.task import Router, make_tickets

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    run = context.run_config
    name, out = str(run["model"]), Path(str(run["out"])).absolute()
    out.mkdir(parents=True, exist_ok=True)
    module = Router(name)
    audit = out / "audit.jsonl"
    adapters = collect_trained_arrays(module)
    print(f"The adapters and the head have {adapters.count_bytes()} bytes", flush=True)

    validation_loss = ValidationLoss(module, make_tickets(name, 32, seed=100))
    strategy = Robust(FedAvg(fraction_evaluate=0.0), server_loss=validation_loss, checkpoint=out, audit_file=audit)
    strategy.start(grid=grid, initial_arrays=adapters, num_rounds=int(run["num-server-rounds"]))

    for site in make_verdict(strategy).suspects:
        page = out / f"{site.replace(' ', '-')}.html"
        report = [sys.executable, "-m", "byzflow", "report", str(audit), "--site", site]
        page.write_bytes(subprocess.check_output(report))
        print(f"The page for {site} is {page}", flush=True)

    trained = load_model(out / "flower.safetensors", module).module
    save_model(trained, str(out / "model.safetensors"))
    tokens, mask, labels = make_tickets(name, 100, seed=200).tensors
    with torch.no_grad():
        accuracy = (trained(tokens, mask).argmax(1) == labels).float().mean()
    print(f"Test accuracy {accuracy:.2f}; the model is in {out / 'model.safetensors'}", flush=True)
