"""Each class of torchmetrics that needs no download and no further package, with random inputs for it."""

import inspect
import zlib
from functools import partial
from importlib import import_module

import torch
import torchmetrics as tm
from torchmetrics import wrappers
from torchmetrics.classification import BinaryAccuracy, MulticlassF1Score, MulticlassRecall
from torchmetrics.functional.audio import signal_noise_ratio

DOMAINS = "aggregation audio classification clustering detection image multimodal nominal regression retrieval "
DOMAINS += "segmentation shape text"
ABSTRACT = {"Metric", "BaseAggregator", "Running"}
# These need pretrained networks or other packages.
UNAVAILABLE = {
    "ARNIQA", "BERTScore", "CLIPImageQualityAssessment", "CLIPScore", "ClusterAccuracy", "InceptionScore", "InfoLM",
    "DeepImageStructureAndTextureSimilarity", "LearnedPerceptualImagePatchSimilarity", "PerceptualPathLength",
    "FrechetInceptionDistance", "KernelInceptionDistance", "ROUGEScore",
}  # fmt: skip
FAILING_IN_PLAIN_DDP = {"NormalizedRootMeanSquaredError"}  # on three ranks, in torchmetrics 1.9
SAMPLES = 96
WORDS = ["the", "cat", "sat", "on", "a", "mat"]


class Features(torch.nn.Module):
    def forward(self, images):
        return images.float().flatten(1)[:, :4]


ARGUMENTS = {
    "num_classes": 3, "num_labels": 3, "num_groups": 2, "beta": 2.0, "min_recall": 0.5, "min_precision": 0.5,
    "min_specificity": 0.5, "min_sensitivity": 0.5, "threshold": 0.5, "data_range": 1.0, "things": {0}, "stuffs": {1},
    "mouth_map": [0, 1], "metric_func": signal_noise_ratio, "feature": Features(), "window": 8,
}  # fmt: skip
OPTIONS = {
    "MinkowskiDistance": {"p": 3},
    "MultiScaleStructuralSimilarityIndexMeasure": {"betas": (0.5, 0.5), "kernel_size": 3, "sigma": 0.5},
    "SignalDistortionRatio": {"filter_length": 4},
    "RetrievalPrecisionRecallCurve": {"max_k": 2},
    "RetrievalPrecision": {"top_k": 2},
}


def draw_pair(*shape):
    target = 0.5 + torch.rand(shape)
    return (target + 0.3 * torch.rand(shape)) / 2, target / 2


def draw_binary(*shape):
    target = torch.randint(2, shape)
    return (torch.randn(shape) + 2 * target - 1).sigmoid(), target


def draw_classes():
    target = torch.randint(3, (SAMPLES,))
    return (torch.randn(SAMPLES, 3) + 2 * torch.eye(3)[target]).softmax(1), target


def draw_labels():
    scores, target = draw_classes()
    return scores.argmax(1), target


def draw_sentences():
    targets = torch.randint(len(WORDS), (6, 8))
    guesses = torch.where(torch.rand(6, 8) < 0.2, 0, targets)
    return [[" ".join(WORDS[k] for k in row) for row in table] for table in (guesses, targets)]


def draw_translations():
    guesses, targets = draw_sentences()
    return guesses, [[target] for target in targets]


def draw_answers():
    guesses, targets = draw_sentences()
    return (
        [{"prediction_text": text, "id": str(k)} for k, text in enumerate(guesses)],
        [{"answers": {"answer_start": [0], "text": [text]}, "id": str(k)} for k, text in enumerate(targets)],
    )


def draw_pansharpened():
    images, large = draw_pair(1, 2, 32, 32)
    small = images[..., ::2, ::2]
    return images, {"ms": small, "pan": large, "pan_lr": large[..., ::2, ::2]}


def draw_panoptic():
    target = torch.randint(2, (2, 6, 6, 1)) * torch.tensor([1, 0])
    return torch.where(torch.rand(2, 6, 6, 1) < 0.1, 0, target), target


def draw_masks():
    scores, target = draw_binary(2, 3, 6, 6)
    return scores.round().long(), target


def draw_points():
    labels = torch.arange(SAMPLES) % 3
    return torch.randn(SAMPLES, 3) + 3 * torch.eye(3)[labels], labels


INPUTS = {  # by the start of a class's name, or else by its domain
    ("BinaryFairness", "BinaryGroup"): lambda: (*draw_binary(SAMPLES), torch.arange(SAMPLES) % 2),
    ("Binary", "CriticalSuccess"): partial(draw_binary, SAMPLES),
    ("MulticlassExactMatch", "nominal", "clustering"): draw_labels,
    ("Multiclass",): draw_classes,
    ("Multilabel",): partial(draw_binary, SAMPLES, 3),
    ("Complex",): partial(draw_pair, 2, 4, 4, 2),
    ("Calinski", "Davies", "Dunn"): draw_points,
    ("Fleiss",): lambda: (torch.eye(3)[torch.randint(3, (SAMPLES, 5))].sum(1).long(),),
    ("Cosine", "Jensen", "KL"): partial(draw_pair, SAMPLES, 3),
    ("ContinuousRanked",): lambda: (torch.rand(SAMPLES, 3), torch.rand(SAMPLES)),
    ("SpatialDistortion", "QualityWith"): draw_pansharpened,
    ("TotalVariation",): lambda: (torch.rand(2, 2, 8, 8),),
    ("PeakSignalNoiseRatioWith",): partial(draw_pair, 2, 1, 16, 16),
    ("Visual",): partial(draw_pair, 1, 1, 41, 41),
    ("Memorization",): lambda: (torch.rand(SAMPLES, 1, 2, 2), True),
    ("Perplexity",): lambda: tuple(part[None] for part in draw_classes()),
    ("BLEU", "Sacre", "CHRF", "Translation", "Extended"): draw_translations,
    ("SQuAD",): draw_answers,
    ("aggregation",): lambda: (torch.rand(SAMPLES),),
    ("audio",): partial(draw_pair, 2, 2, 32),
    ("detection",): draw_panoptic,
    ("image",): partial(draw_pair, 1, 2, 16, 16),
    ("multimodal", "shape"): partial(draw_pair, 4, 5, 3),
    ("regression",): partial(draw_pair, SAMPLES),
    ("retrieval",): lambda: (*draw_binary(SAMPLES), torch.arange(SAMPLES) // 6 + torch.randint(10**9, ())),
    ("segmentation",): draw_masks,
    ("text",): draw_sentences,
}


def make_classwise():
    return wrappers.ClasswiseWrapper(MulticlassRecall(3, average=None))


def make_tracker():
    tracker = wrappers.MetricTracker(MulticlassRecall(3), maximize=True)
    tracker.increment()
    return tracker


def draw_tasks():
    return [{"a": part} for part in draw_pair(SAMPLES)]


class Featured(tm.MeanAbsoluteError):
    feature_network = "network"

    def __init__(self):
        super().__init__()
        self.network = Features()


COMBINED = {
    "BinaryTargetTransformer": (lambda: wrappers.BinaryTargetTransformer(BinaryAccuracy(), 0.5), INPUTS["regression",]),
    "BootStrapper": (lambda: wrappers.BootStrapper(MulticlassRecall(3), 2), draw_classes),
    "ClasswiseWrapper": (make_classwise, draw_classes),
    "FeatureShare": (lambda: wrappers.FeatureShare({"a": Featured(), "b": Featured()}), INPUTS["regression",]),
    "LambdaInputTransformer": (lambda: wrappers.LambdaInputTransformer(MulticlassRecall(3), torch.exp), draw_classes),
    "MetricInputTransformer": (lambda: wrappers.MetricInputTransformer(MulticlassRecall(3)), draw_classes),
    "MetricTracker": (make_tracker, draw_classes),
    "MinMaxMetric": (lambda: wrappers.MinMaxMetric(MulticlassRecall(3)), draw_classes),
    "MultioutputWrapper": (lambda: wrappers.MultioutputWrapper(tm.R2Score(), 2), partial(draw_pair, SAMPLES, 2)),
    "MultitaskWrapper": (lambda: wrappers.MultitaskWrapper({"a": tm.MeanAbsoluteError()}), draw_tasks),
    "Running": (lambda: wrappers.Running(tm.SumMetric(), 8), INPUTS["aggregation",]),
    "composed": (lambda: MulticlassRecall(3) + MulticlassF1Score(3), draw_classes),
    "compute group": (lambda: tm.MetricCollection({"a": MulticlassF1Score(3), "b": make_classwise()}), draw_classes),
    "binned": (partial(tm.AUROC, "binary", thresholds=10), partial(draw_binary, SAMPLES)),
    "normalized": (partial(tm.ConfusionMatrix, "multiclass", num_classes=3, normalize="true"), draw_classes),
    "summed score": (partial(tm.KLDivergence, reduction="sum"), partial(draw_pair, SAMPLES, 3)),
    "unreduced": (partial(tm.KLDivergence, reduction="none"), partial(draw_pair, SAMPLES, 3)),
    "each step": (partial(tm.MeanSquaredError, dist_sync_on_step=True), INPUTS["regression",]),
    "uncached": (partial(tm.MeanSquaredError, compute_with_cache=False), INPUTS["regression",]),
}


def find_inputs(name, domain):
    by_name = [draw for starts, draw in INPUTS.items() if name.startswith(starts)]
    by_domain = [draw for starts, draw in INPUTS.items() if domain in starts]
    return [*by_name, *by_domain][0]


def list_classes():
    """Return a factory and a function that draws a batch for each class. Those with a `task` only select another."""
    catalog = {}
    for domain in DOMAINS.split():
        for name, kind in vars(import_module(f"torchmetrics.{domain}")).items():
            if not (inspect.isclass(kind) and issubclass(kind, tm.Metric)):
                continue
            if name in ABSTRACT | UNAVAILABLE | FAILING_IN_PLAIN_DDP:
                continue
            if "task" in inspect.signature(kind.__new__).parameters:
                continue
            parameters = inspect.signature(kind.__init__).parameters
            options = {key: value for key, value in ARGUMENTS.items() if key in parameters} | OPTIONS.get(name, {})
            catalog[name] = partial(kind, **options), find_inputs(name, domain)
    return catalog


CATALOG = list_classes() | COMBINED


def draw_batch(name, *place):
    """Return the arguments of an update. This also seeds the metrics that sample."""
    torch.default_generator.manual_seed(zlib.crc32(repr((name, place)).encode()))
    batch = CATALOG[name][1]()
    if name.startswith("Memorization"):  # it needs real and generated images
        return batch[0], place[-1] == 0
    return batch
