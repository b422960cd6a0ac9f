"""The clustering functions agree with SciPy and scikit-learn."""

import pytest
import torch
from torch import Tensor

from byzflow_aggregators.clusters import (
    cluster_by_average_linkage,
    cluster_by_mean_shift,
    cluster_by_two_means,
    find_tightest_cluster,
)
from byzflow_aggregators.cosines import compute_cosine_similarities
from byzflow_aggregators.sampling import sample_coordinates
from tests.tiers import weekly_case


def draw_two_clusters(seed: int, n: int, k: int = 3) -> Tensor:
    """Two clouds of different size."""
    g = torch.Generator().manual_seed(seed)
    offsets = 3 * (torch.rand(n, 1, generator=g) < 0.3)
    return torch.randn(n, k, generator=g, dtype=torch.float64) + offsets


def compute_distances(x: Tensor) -> Tensor:
    return (x[:, None] - x[None, :]).norm(dim=2)


@pytest.mark.medium
@pytest.mark.parametrize("n", [2, 3, 9, 40])
def test_average_linkage_is_scipys(n: int) -> None:
    from scipy.cluster import hierarchy

    for seed in range(10):
        d = compute_distances(draw_two_clusters(seed, n))
        tree = hierarchy.linkage(d[tuple(torch.triu_indices(n, n, 1))].numpy(), "average")
        for clusters in (1, 2, 3):
            label = hierarchy.cut_tree(tree, n_clusters=min(clusters, n))[:, 0]
            expected = {frozenset((label == k).nonzero()[0].tolist()) for k in set(label.tolist())}
            assert {frozenset(group) for group in cluster_by_average_linkage(d, clusters)} == expected


def test_average_linkage_merges_the_first_of_equal_pairs() -> None:
    d = torch.full((4, 4), 2.0, dtype=torch.float64)
    d[0, 1] = d[1, 0] = d[2, 3] = d[3, 2] = 1
    assert cluster_by_average_linkage(d, 3) == [[0, 1], [2], [3]]
    assert cluster_by_average_linkage(torch.zeros(1, 1, dtype=torch.float64), 2) == [[0]]


@pytest.mark.medium
@pytest.mark.parametrize("n", [5, 10, 41])
def test_smallest_component_is_hdbscans_single_majority_cluster(n: int) -> None:
    from sklearn import cluster

    sizes = set()
    for seed in range(10):
        d = compute_distances(draw_two_clusters(seed, n))
        is_member = find_tightest_cluster(d, n // 2 + 1)
        other = cluster.HDBSCAN(
            min_cluster_size=n // 2 + 1, min_samples=1, metric="precomputed", allow_single_cluster=True, copy=True
        )
        assert (is_member.numpy() == (other.fit_predict(d.numpy()) == 0)).all()
        sizes.add(int(is_member.sum()))
    assert min(sizes) == n // 2 + 1  # it does leave rows out
    assert n < 10 or len(sizes) > 1


def test_smallest_component_takes_all_that_are_equally_near() -> None:
    line = torch.arange(5.0, dtype=torch.float64)[:, None]
    assert find_tightest_cluster(compute_distances(line), 3).all()
    assert find_tightest_cluster(torch.zeros(4, 4, dtype=torch.float64), 3).all()
    far = torch.full((3, 3), torch.inf, dtype=torch.float64).fill_diagonal_(0)
    assert find_tightest_cluster(far, 2).all()


@pytest.mark.medium
@pytest.mark.parametrize("n", [4, 12, weekly_case(50)])
def test_mean_shift_is_sklearns(n: int) -> None:
    from sklearn import cluster

    multi_cluster_count = 0
    for seed in range(10):
        x = draw_two_clusters(seed, n)
        width = cluster.estimate_bandwidth(x.numpy(), quantile=0.5)
        other = cluster.MeanShift(bandwidth=width, cluster_all=False).fit(x.numpy()).labels_
        label = cluster_by_mean_shift(x).numpy()
        assert {(a, b) for a, b in zip(label, other, strict=True)} == {(a, a) for a in label}
        multi_cluster_count += len(set(label)) > 1
    assert multi_cluster_count > 5


def test_mean_shift_does_not_depend_on_the_order() -> None:
    x = draw_two_clusters(3, 20)
    order = torch.randperm(20, generator=torch.Generator().manual_seed(0))
    assert torch.equal(cluster_by_mean_shift(x)[order], cluster_by_mean_shift(x[order]))
    assert torch.equal(cluster_by_mean_shift(torch.ones(5, 3, dtype=torch.float64)), torch.zeros(5, dtype=torch.long))


def test_two_means_separates_two_clouds() -> None:
    x = torch.cat([torch.zeros(4, 3), torch.ones(3, 3)]).double() + draw_two_clusters(0, 7) / 100
    label = cluster_by_two_means(x)
    assert label[:4].unique().numel() == label[4:].unique().numel() == 1
    assert label[0] != label[4]
    assert cluster_by_two_means(torch.ones(5, 3, dtype=torch.float64)).unique().numel() == 1


def test_cosines_of_zero_vectors() -> None:
    x = torch.tensor([[1.0, 0], [0, 0], [2, 2], [0, 0]], dtype=torch.float64)
    c = compute_cosine_similarities(x @ x.T)
    assert c[0].tolist() == pytest.approx([1, 0, 0.5**0.5, 0])
    assert c[1].tolist() == [0, 1, 0, 0]


@pytest.mark.parametrize(("d", "count"), [(10, 10), (1000, 7), (37, 20), (10**12, 1000)])
def test_samples_are_different_coordinates_from_everywhere(d: int, count: int) -> None:
    coordinates = sample_coordinates(d, count, torch.Generator().manual_seed(0))
    assert coordinates.numel() == count
    assert (coordinates.diff() > 0).all()
    assert 0 <= int(coordinates[0]) < -(-d // count)
    assert d - -(-d // count) <= int(coordinates[-1]) < d


@pytest.mark.medium
def test_samples_take_every_coordinate_equally_often() -> None:
    g = torch.Generator().manual_seed(0)
    counts = torch.stack([sample_coordinates(12, 3, g) for _ in range(4000)]).flatten().bincount(minlength=12)
    assert (counts - 1000).abs().max() < 150
