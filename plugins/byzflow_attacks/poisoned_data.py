"""Poisoned batches for malicious clients. These functions do not change their inputs.

    y = label_flip(y, classes=10)
    x, y = backdoor(x, y, target=0, trigger=torch.ones(3, 3))

For a distributed backdoor (DBA), give each attacker a part of the trigger.
"""

from collections.abc import Callable, Mapping

from torch import Tensor

from byzflow.errors import DataError


def label_flip(y: Tensor, classes: int, mapping: Mapping[int, int] | None = None) -> Tensor:
    """Return flipped labels: classes - 1 - y, or those of a mapping, where labels without an entry stay.

    >>> label_flip(torch.tensor([0, 1, 9]), 10)
    tensor([9, 8, 0])
    """
    if y.numel() and not 0 <= int(y.min()) <= int(y.max()) < classes:
        raise DataError(f"labels must be 0 to {classes - 1}, got {int(y.min())} to {int(y.max())}")
    if mapping is None:
        return classes - 1 - y
    flipped = y.clone()
    for old, new in mapping.items():
        flipped[y == old] = new
    return flipped


def backdoor(
    x: Tensor, y: Tensor, target: int, trigger: Tensor | Callable[[Tensor], Tensor], share: float = 1.0
) -> tuple[Tensor, Tensor]:
    """Return a batch whose first `share` has a trigger and the label `target` (BadNets).

    A tensor replaces the last entries of the last axes: (3, 3) the lower right corner of images (..., height, width). A
    function gets a copy of the samples, and returns them with the trigger.
    """
    count = round(share * len(x))
    x, y = x.clone(), y.clone()
    if isinstance(trigger, Tensor):
        corner = x[:count]
        for axis, size in enumerate(trigger.shape, start=x.ndim - trigger.ndim):
            corner = corner.narrow(axis, x.shape[axis] - size, size)
        corner.copy_(trigger)
    else:
        x[:count] = trigger(x[:count].clone())
    y[:count] = target
    return x, y
