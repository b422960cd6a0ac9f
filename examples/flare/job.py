"""Train five sites in FLARE's simulator, and print the accuracy and the verdict.

python job.py [AGGREGATOR]
"""

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from client import SITES
from nvflare.apis.dxo import DataKind
from nvflare.app_opt.pt.recipes.fedavg import FedAvgRecipe
from nvflare.client.config import TransferType
from nvflare.recipe import SimEnv
from robust_aggregator import RobustAggregator

import byzflow
from byzflow.learning import load


def main(aggregator: str = "auto") -> None:
    """Run the job in a temporary workspace."""
    with TemporaryDirectory() as workspace:
        audit = Path(workspace, "audit.jsonl")
        recipe = FedAvgRecipe(
            model={"class_path": "torch.nn.Linear", "args": {"in_features": 64, "out_features": 10}},
            min_clients=SITES,
            num_rounds=6,
            train_script=str(Path(__file__).with_name("client.py")),
            aggregator=RobustAggregator(0 if aggregator == "mean" else 1, aggregator, str(audit)),
            aggregator_data_kind=DataKind.WEIGHT_DIFF,
            params_transfer_type=TransferType.DIFF,
        )
        recipe.execute(SimEnv(num_clients=SITES, workspace_root=workspace))
        model = torch.nn.Linear(64, 10)
        model.load_state_dict(torch.load(next(Path(workspace).rglob("FL_global_model.pt")), weights_only=True)["model"])
        data = load("digits")
        accuracy = (model(data.test_x).argmax(1) == data.test_y).float().mean()
        print(f"{aggregator}: accuracy {accuracy:.3f}\n{byzflow.make_verdict(audit)}")


if __name__ == "__main__":
    main(*sys.argv[1:])
