"""Second moments of the inputs of a weight matrix, and the scores of clients that follow from them.

The moment of a client's update U, (outputs, inputs), is `U.T @ U`. Only its diagonal blocks are kept, so that memory
and time grow linearly with the number of inputs.
"""

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn.functional import normalize, pad

MAX_BLOCK_INPUTS = 32
RIDGE = 0.003
# Moments in multiples of this have finite squares in float32, for updates with a norm up to 1.
MIN_RIDGE = 1e-14
MAX_CONDITION = 1e5
POWER_STEPS = 6
BATCH_ELEMENTS = 1 << 18


def compute_moment_shape(inputs: int) -> tuple[int, int, int]:
    """Return (blocks, width, width): the fewest blocks of equal width that cover the inputs."""
    blocks = -(-inputs // MAX_BLOCK_INPUTS)
    width = -(-inputs // blocks)
    return blocks, width, width


def compute_moment(update: Tensor, width: int) -> Tensor:
    """Return the diagonal blocks of `update.T @ update`, (blocks, width, width). Zeros fill the last block."""
    if padding := -update.shape[1] % width:
        update = pad(update, (0, padding))
    columns = update.reshape(len(update), -1, width).transpose(0, 1)
    return columns.mT @ columns


def score_clients(moments: Sequence[Tensor]) -> Tensor:
    """Return the scores of n clients in one layer, (n,): each client's largest ratio, divided by the usual one."""
    n, (blocks, width, _) = len(moments), moments[0].shape
    mean_diagonals = torch.stack([moment.diagonal(dim1=1, dim2=2).mean() for moment in moments])
    ridge = max(RIDGE * float(mean_diagonals.median()), MIN_RIDGE)
    batch_size = max(1, BATCH_ELEMENTS // (n * width * max(n, width)))
    ratios = torch.zeros(n, dtype=torch.float32)
    for start in range(0, blocks, batch_size):
        batch = torch.stack([moment[start : start + batch_size] for moment in moments], 1).div_(ridge)
        ratios = ratios.maximum(_compute_ratios(batch).amax(0))
    return ratios / _select_usual(ratios, 0).clamp(min=1)


def _compute_ratios(moments: Tensor) -> Tensor:
    """Return each client's moment along its most unusual direction, divided by the usual moment there: (blocks, n).

    `moments` is (blocks, n, width, width), in multiples of the ridge.
    """
    diagonals = moments.diagonal(dim1=2, dim2=3)
    regular = moments.clone()
    regular.diagonal(dim1=2, dim2=3).add_((diagonals.sum(2, keepdim=True) / MAX_CONDITION).clamp(min=1))
    inverses = torch.cholesky_inverse(torch.linalg.cholesky(regular))
    # In a plain mean, the large inverse of one client with a tiny update would hide the directions of all others.
    traces = (inverses * moments.mean(1, keepdim=True)).sum((2, 3), keepdim=True)
    precision = inverses.mul_(normalize(1 / (traces.clamp(min=0) + 1), p=1, dim=1, eps=0)).sum(1)
    directions = normalize(moments.sum(3) + 1e-3 * diagonals, dim=2)
    for _ in range(POWER_STEPS):  # towards the top eigenvector of precision @ moments[:, i]
        directions = normalize((directions.unsqueeze(2) @ moments).squeeze(2) @ precision, dim=2)
    products = (moments.flatten(1, 2) @ directions.mT).view(*moments.shape[:3], -1)
    along = products.mul_(directions.mT.unsqueeze(1)).sum(2)  # [:, j, i]: client j along the direction of client i
    return along.diagonal(dim1=1, dim2=2) / (_select_usual(along, 1).clamp(min=0) + 1)


def _select_usual(values: Tensor, dim: int) -> Tensor:
    """Return the (n // 3 + 1)-th largest of n values. A third of attackers could lower a median by small values."""
    n = values.shape[dim]
    return values.kthvalue(n - n // 3, dim).values
