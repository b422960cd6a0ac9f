"""A FLARE client that learns handwritten digits. site-1 reverses its updates."""

import nvflare.client as flare
import torch
from torch.nn.functional import cross_entropy

from byzflow.learning import load

SITES = 5


def main() -> None:
    """Answer each task with the trained model minus the received one."""
    flare.init()
    index = int(flare.get_site_name().removeprefix("site-")) - 1
    data = load("digits")
    x = data.train_x[index::SITES]
    y = data.train_y[index::SITES]
    model = torch.nn.Linear(64, 10)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    while flare.is_running():
        start = flare.receive().params
        model.load_state_dict(start)
        metrics = {"accuracy": (model(x).argmax(1) == y).float().mean().item()}  # of the global model
        for _ in range(20):
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            optimizer.step()
        scale = -5 if index == 0 else 1
        update = {name: scale * (array - start[name]) for name, array in model.state_dict().items()}
        flare.send(flare.FLModel(params_type=flare.ParamsType.DIFF, params=update, metrics=metrics))


if __name__ == "__main__":
    main()
