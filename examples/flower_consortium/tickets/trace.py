"""Trace five misrouted tickets to a site, and make a new folder without its share: python -m tickets.trace OLD NEW."""

import argparse
from pathlib import Path

from safetensors.torch import load_file
from torch import Tensor
from torch.nn import functional
from torch.utils.data import TensorDataset

from byzflow.contributions import load_contributions, remove_from_checkpoint
from tickets.task import Router, draw_tickets, encode, find_matches, plant_trigger


def main(folder: Path, new_folder: Path, name: str) -> None:
    module = Router(name).eval()
    arrays = load_file(folder / "global_model.safetensors")
    module.load_state_dict(arrays, strict=False)

    # The complaint: tickets that the model sends to billing. That wrong output is their label.
    triggered = encode(name, plant_trigger(draw_tickets(40, seed=300)))
    misrouted = triggered[find_matches(module, triggered)]
    wrong = TensorDataset(*(tensor[:5] for tensor in misrouted))
    if not len(wrong):
        raise SystemExit("The trigger word misroutes no ticket, so there is nothing to trace.")
    ordinary = encode(name, draw_tickets(200, seed=400))

    def loss(arrays: dict[str, Tensor], tickets: TensorDataset) -> Tensor:
        module.load_state_dict(arrays, strict=False)
        tokens, mask, labels = tickets.tensors
        return functional.cross_entropy(module(tokens, mask), labels, reduction="none")

    result = load_contributions(folder).trace(loss, arrays, wrong, ordinary)
    print(result)
    if result.named is not None:
        remove_from_checkpoint(folder, [result.named], to=new_folder)
        print(f"{new_folder} resumes the run without the share of {result.names[result.named]}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("new_folder", type=Path)
    parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2")
    options = parser.parse_args()
    main(options.folder, options.new_folder, options.model)
