"""Exact clustering of a few points, one for each client, in any dimension."""

import numpy as np
import torch
from torch import Tensor

MAX_ITERATIONS = 300
ROUNDING_ERROR = 1e-12  # rounding error of means of shares or cosines


def cluster_by_average_linkage(distances: Tensor, num_clusters: int) -> list[list[int]]:
    """Return `num_clusters` groups of n points, by agglomerative clustering with mean distances (UPGMA).

    Of equal distances, the first pair is merged.
    """
    groups = [[i] for i in range(len(distances))]
    linkage = distances.clone().fill_diagonal_(torch.inf)
    while len(groups) > num_clusters:
        i, j = sorted(divmod(int(linkage.argmin()), len(groups)))
        a, b = len(groups[i]), len(groups[j])
        merged = (a * linkage[i] + b * linkage[j]) / (a + b)
        merged[i] = torch.inf
        linkage[i, :] = linkage[:, i] = merged
        remaining = [k for k in range(len(groups)) if k != j]
        linkage = linkage[remaining][:, remaining]
        groups[i] += groups.pop(j)
    return [sorted(group) for group in groups]


def find_tightest_cluster(distances: Tensor, size: int) -> Tensor:
    """Return the tightest single-linkage cluster of at least `size` of n points, as (n,) bool. Needs size > n/2.

    Its points are connected by steps of at most t, for the smallest t that connects `size` points. HDBSCAN with
    min_cluster_size > n/2, min_samples = 1 and allow_single_cluster finds the same cluster.
    """
    n = len(distances)
    parent = torch.zeros(n, dtype=torch.long)  # nearest point that is already connected
    reach = distances[0].clone()
    outside = torch.ones(n, dtype=torch.bool)
    outside[0] = False
    edges = []
    for _ in range(n - 1):  # Prim's minimum spanning tree
        point = int(torch.where(outside, reach, torch.inf).argmin())
        point = point if outside[point] else int(outside.nonzero()[0])  # all points left are infinitely far
        edges.append((float(reach[point]), point, int(parent[point])))
        outside[point] = False
        closer = outside & (distances[point] < reach)
        reach, parent = torch.where(closer, distances[point], reach), torch.where(closer, point, parent)
    label = torch.arange(n)
    edges.sort()
    for k, (length, i, j) in enumerate(edges):
        label = torch.where(label == label[j], label[i], label)
        if k + 1 < len(edges) and edges[k + 1][0] == length:
            continue
        counts = label.bincount(minlength=n)
        if int(counts.max()) >= size:
            return label == counts.argmax()
    return label == label[0]


def cluster_by_mean_shift(points: Tensor, quantile: float = 0.5) -> Tensor:
    """Return the cluster of each of n points (n, k) by mean shift, as (n,): 0 is the densest, -1 means none.

    The kernel is flat. Its width is the mean distance from a point to its (quantile n)-th nearest point, itself
    included.
    """
    n = len(points)
    radii = _compute_distances(points, points).sort(1).values[:, max(1, int(quantile * n)) - 1]
    width = float(radii.mean()) + ROUNDING_ERROR
    centers = points
    for _ in range(MAX_ITERATIONS):
        near = (_compute_distances(centers, points) <= width).to(points.dtype)
        moved = near @ points / near.sum(1, keepdim=True).clamp(min=1)
        step = float(torch.linalg.vector_norm(moved - centers, dim=1).max())
        centers = moved
        if step <= 1e-3 * width:
            break
    counts = (_compute_distances(centers, points) <= width).sum(1)
    order = np.lexsort([*centers.T.numpy()[::-1], counts.numpy()])[::-1].copy()  # by count, then by coordinates
    modes: list[int] = []
    for i in order.tolist():
        if not modes or float(_compute_distances(centers[[i]], centers[modes]).min()) > width:
            modes.append(i)
    distance, label = _compute_distances(points, centers[modes]).min(1)
    return torch.where(distance <= width, label, -1)


def cluster_by_two_means(points: Tensor) -> Tensor:
    """Return 0 or 1 for each of n points (n, k), by Lloyd's iteration from the two points farthest apart."""
    i, j = divmod(int(_compute_distances(points, points).argmax()), len(points))
    centers, label = points[[i, j]], torch.full((len(points),), -1)
    for _ in range(MAX_ITERATIONS):
        previous, label = label, _compute_distances(points, centers).argmin(1)
        if torch.equal(previous, label):
            break
        centers = torch.stack([points[label == k].mean(0) if (label == k).any() else centers[k] for k in (0, 1)])
    return label


def _compute_distances(a: Tensor, b: Tensor) -> Tensor:
    """Return the distances, (len(a), len(b)), without the rounding of a matrix product."""
    distances: Tensor = torch.linalg.vector_norm(a[:, None] - b[None, :], dim=2)
    return distances
