"""Cosines between points, from their inner products."""

import torch
from torch import Tensor


def compute_cosine_similarities(products: Tensor) -> Tensor:
    """Return the cosines in [-1, 1] for inner products, (k, k) -> (k, k).

    A zero vector has cosine 0 to all others. Every vector has cosine 1 to itself.
    """
    norms = products.diagonal().clamp(min=0).sqrt()
    norm_products = norms[:, None] * norms[None, :]
    return torch.where(norm_products > 0, products / norm_products, 0.0).clamp(-1, 1).fill_diagonal_(1)
