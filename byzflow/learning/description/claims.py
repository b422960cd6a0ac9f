"""One description from the claims of many sites, of which f may be false.

The result depends on the set of claims alone, so nodes with the same claims find the same description.

* A column exists if more than f sites name it. Its kind is the one that most of them give it.
* Centre and scale are means over the sites, without the f largest and the f smallest values.
  With 2f sites or fewer, see `_merge_moments`.
* A word or class counts if more than f sites name it. A site may add others, but not more than an honest site has.
  A site that withholds rare words may have any of them, so it counts as one with `MAX_WORDS`.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from statistics import median, median_low

import msgspec

from byzflow.errors import DataError
from byzflow.learning.description.inference import NO_VALUES_REASON, round_moments
from byzflow.learning.description.schema import RARE, Array, Description, Input, Label, fold_name, fold_word, sort_words
from byzflow.learning.readers.columns import MIXED_REASON
from byzflow.learning.samples import MAX_WORDS

CONSTANT_REASON = "it has the same value everywhere"
MAX_RATIO = 2


def merge_claims(
    claims: Sequence[Description], f: int, trusted_classes: Sequence[str] = (), *, late: int = 0
) -> Description:
    """Return the description on which the sites agree. `trusted_classes` are those of the server's own samples.

    `late` is the number of sites whose claims have not arrived. It only changes how a scale is chosen if at most 2f
    sites give one. Raises DataError if no model can learn from such data.
    """
    claims = [claim for claim in claims if _has_samples(claim)]
    if len(claims) <= f:
        raise DataError(f"{len(claims)} sites described their data, and more than f={f} are needed")
    label = _merge_labels([claim.label for claim in claims], f, late, trusted_classes)
    arrays = [claim.array for claim in claims if claim.array is not None]
    if 2 * len(arrays) > len(claims):
        description = Description(label=label, array=_merge_arrays(arrays, f))
    else:
        description = Description(label=label, columns=merge_columns(claims, f, late))
    description.check()
    return description


def _has_samples(claim: Description) -> bool:
    return bool(claim.label.classes) or claim.label.centre is not None


def format_claim(claim: Description) -> list[str]:
    """Return all that a claim holds: a line for the label, and one for each column or for the array."""
    parts = [("label", claim.label), *(("column", column) for column in claim.columns), ("array", claim.array)]
    return [f"{title} {msgspec.json.encode(part).decode()}" for title, part in parts if part is not None]


def list_disputes(description: Description, claims: Sequence[Description], f: int) -> list[str]:
    """Return the parts in which the claims differ; none if the description fits more than f, and so an honest site.

    A part is "the label", "the samples" or the name of a column. It is disputed if any claim does not fit `description`
    in it. That claim has a word or class that the description lacks, or a scale or size far from it.
    """
    agreed = defaultdict(float, _list_facts(description))
    disputed: set[str] = set()
    num_fitting = 0
    for claim in claims:
        misfits = {key[0] for key, size in _list_facts(claim).items() if _is_far(size, agreed[key])}
        disputed |= misfits
        if not misfits:
            num_fitting += 1
    return [] if num_fitting > f else sorted(disputed)


def _list_facts(description: Description) -> dict[tuple[str, ...], float]:
    """Return each scale and size, and 1 for each word and class. A key begins with the name of its part."""
    label = description.label
    array = description.array
    facts: dict[tuple[str, ...], float] = {("the label", "class", _fold_class(name)): 1 for name in label.classes}
    facts.pop(("the label", "class", RARE), None)
    facts["the label", "name", fold_name(label.name)] = 1
    facts["the label", "scale"] = label.scale or 0
    for name, column in _index_by_folded_name(description.columns).items():
        facts[(name,)] = column.scale or 0
        if column.words or column.scale:
            for word in (*column.words, *column.missing):
                facts[name, fold_word(word)] = 1
    if array is not None:
        facts["the samples", "images" if array.images else str(array.shape)] = array.high - array.low
        facts |= {("the samples", "axis", str(axis)): size for axis, size in enumerate(array.shape[1:])}
    return facts


def _is_far(a: float, b: float) -> bool:
    """Return whether one size is more than MAX_RATIO times the other. So 0, a missing fact, is far from any size."""
    return max(a, b) > MAX_RATIO * min(a, b)


def _merge_labels(labels: Sequence[Label], f: int, late: int, trusted_classes: Sequence[str]) -> Label:
    """Return the label of a regression if most sites claim one, and else a label with the accepted classes."""
    name = _pick_most_common(label.name for label in labels)
    is_regression = 2 * sum(label.scale is not None for label in labels) > len(labels)
    if is_regression:
        moments = _list_moments(labels)
        if not moments:
            return Label(name=name, classes=(RARE,))
        centre, scale = _merge_moments(moments, f, late)
        return Label(name=name, centre=centre, scale=scale)
    named = [_list_named_classes(label.classes) for label in labels]
    withheld = [RARE in label.classes for label in labels]
    classes = _merge_words(named, withheld, f, _fold_class, _list_named_classes(trusted_classes))
    all_classes = sort_words(classes)
    if any(_withholds_further_class(label, classes) for label in labels):
        all_classes = (*all_classes, RARE)
    return Label(name=name, classes=all_classes)


def _list_named_classes(classes: Sequence[str]) -> list[str]:
    return [word for word in classes if word != RARE]


def _withholds_further_class(label: Label, named: Sequence[str]) -> bool:
    """Return whether a site withholds more rare classes than `named` has classes that this site does not name.

    Up to that number, its withheld classes are taken to be those. Beyond it, the label needs the class RARE.
    """
    named_by_others = set(map(_fold_class, named)) - set(map(_fold_class, label.classes))
    return label.classes.count(RARE) > len(named_by_others)


def _list_moments(parts: Iterable[Label | Input]) -> list[tuple[float, float]]:
    """Return the centre and the scale of each label or column that has both."""
    moments = []
    for part in parts:
        if part.centre is not None and part.scale is not None:
            moments.append((part.centre, part.scale))
    return moments


def merge_columns(claims: Sequence[Description], f: int, late: int = 0) -> tuple[Input, ...]:
    """Return the columns on which the sites agree."""
    by_name: dict[str, list[Input]] = {}
    for claim in claims:
        for name, column in _index_by_folded_name(claim.columns).items():
            by_name.setdefault(name, []).append(column)
    return tuple(_merge_column(columns, f, late) for _, columns in sorted(by_name.items()) if len(columns) > f)


def _index_by_folded_name(columns: Sequence[Input]) -> dict[str, Input]:
    """Return a site's columns by their folded names. Names that would then collide, such as t and T, stay unfolded."""
    names = {column.name for column in columns}
    counts = Counter(map(fold_name, names))
    by_name = {}
    for column in columns:
        folded = fold_name(column.name)
        key = column.name if counts[folded] > 1 else folded
        by_name[key] = column
    return by_name


def _merge_column(columns: Sequence[Input], f: int, late: int) -> Input:
    """Return one column from the claims of the sites on it. It is "unused", with a reason, unless one kind wins.

    Each site votes for numbers, for words or for "unused". A site without values to show has no vote.
    """
    name = _pick_most_common(column.name for column in columns)
    moments = _list_moments(column for column in columns if column.kind == "number")
    word_columns = [column for column in columns if column.kind == "word"]
    words = [column.words for column in word_columns if column.words]
    reasons = [column.reason for column in columns if column.kind == "unused"]
    votes = Counter(word for column in columns for word in set(column.missing))
    missing = tuple(sorted(word for word, count in votes.items() if count > f))
    if len(moments) > max(len(words), len(reasons)):
        centre, scale = _merge_moments(moments, f, late)
        if scale:
            return Input(name=name, kind="number", centre=centre, scale=scale, missing=missing)
        reason = CONSTANT_REASON
    elif len(words) > max(len(moments), len(reasons)):
        merged = _merge_column_words(word_columns, f)
        if merged:
            return Input(name=name, kind="word", words=sort_words(merged), missing=missing)
        reason = f"at most f={f} sites have values in it"
    elif len(reasons) >= max(len(moments), len(words)):
        if not reasons:
            reasons = [column.reason for column in columns if column.reason]
        reason = _pick_most_common(reasons) if reasons else f"{NO_VALUES_REASON}, or at each site too few"
    else:
        reason = MIXED_REASON
    return Input(name=name, kind="unused", reason=reason)


def _merge_column_words(columns: Sequence[Input], f: int) -> list[str]:
    words_by_site = []
    withheld = []
    for column in columns:
        if column.words or column.reason:  # a reason tells that the site withholds rare words
            words_by_site.append(column.words)
            withheld.append(bool(column.reason))
    return _merge_words(words_by_site, withheld, f, fold_word)[:MAX_WORDS]


def _merge_moments(moments: Sequence[tuple[float, float]], f: int, late: int) -> tuple[float, float]:
    """Return centre and scale from the mean and deviation of each site. The scale includes how the means differ.

    With more than 2f sites, both are trimmed means. With fewer, the centre is the median, and the scale is the largest
    spread of a site around it. A false claim can then make the scaled input small, but never large.

    If the `late` sites would make more than 2f, the (f + 1)-th smallest spread counts instead. A scale of 0 is replaced
    by the largest spread.
    """
    can_trim = len(moments) > 2 * f
    means = [mean for mean, _ in moments]
    centre = _trimmed_mean(means, f) if can_trim else median(means)
    squares = [deviation**2 + (mean - centre) ** 2 for mean, deviation in moments]
    if can_trim:
        variance = _trimmed_mean(squares, f)
    elif len(moments) > max(f, 2 * f - late):  # there would be enough with the late sites
        variance = sorted(squares)[f]
    else:
        variance = sorted(squares)[-1]
    if not variance:
        variance = max(squares)
    return round_moments(centre, math.sqrt(variance))


def _trimmed_mean(values: Sequence[float], f: int) -> float:
    middle = sorted(values)[f : len(values) - f]
    return middle[0] if middle[0] == middle[-1] else math.fsum(middle) / len(middle)


def _merge_words(
    words_by_site: Sequence[Sequence[str]],
    withheld: Sequence[bool],
    f: int,
    fold: Callable[[str], str],
    trusted: Sequence[str] = (),
) -> list[str]:
    """Return the accepted words in their most common spelling, those that most sites name first.

    A word is confirmed if more than f sites name it, or if it is `trusted`. A site's other words are all accepted,
    unless they are more than an honest site has in all. `withheld` tells for each site whether it hides rare words.
    `fold` gives the form in which words are compared.
    """
    sites = [_index_words(words, fold) for words in words_by_site]
    votes = Counter(key for site in sites for key in site)
    trusted_words = _index_words(trusted, fold)
    confirmed = {key for key, count in votes.items() if count > f} | trusted_words.keys()
    lengths = []
    for site, has_rare in zip(sites, withheld, strict=True):
        lengths.append(max(len(site), MAX_WORDS) if has_rare else len(site))
    honest_length = sorted(lengths, reverse=True)[f] if len(sites) > f else 0  # an honest site has so many words
    keys = set(confirmed)
    for site in sites:
        if len(site.keys() - confirmed) <= honest_length:
            keys.update(site)
    accepted = []
    for key in sorted(keys, key=lambda key: (-votes[key], key)):
        spellings = [site[key] for site in (*sites, trusted_words) if key in site]
        accepted.append(_pick_most_common(spellings))
    return accepted


def _index_words(words: Sequence[str], fold: Callable[[str], str]) -> dict[str, str]:
    return {fold(word): word for word in words}


def _merge_arrays(arrays: Sequence[Array], f: int) -> Array:
    """Return the shape and the range of values of the samples, from the claims of the sites.

    Images get the median height and width, and colour if more than f sites have it. Other arrays get the most common
    shape. The range ignores the f lowest and the f highest ends.
    """
    trim = min(f, (len(arrays) - 1) // 2)
    images = [array for array in arrays if array.images]
    image_shapes = [array.shape for array in images if len(array.shape) == 3]
    are_images = 2 * len(image_shapes) > len(arrays)
    if are_images:
        channels, heights, widths = zip(*image_shapes, strict=True)
        shape: tuple[int, ...] = (sorted(channels, reverse=True)[trim], median_low(heights), median_low(widths))
    else:
        counts = Counter(array.shape for array in arrays)
        shape = max(sorted(counts), key=counts.__getitem__)
    low = sorted(array.low for array in arrays)[trim]
    high = sorted((array.high for array in arrays), reverse=True)[trim]
    return Array(shape=shape, low=low, high=high, images=are_images)


def _fold_class(word: str) -> str:
    """Return the form in which classes are compared. Small and capital letters are classes of handwriting."""
    return word if len(word) == 1 else fold_word(word)


def _pick_most_common(words: Iterable[str]) -> str:
    counts = Counter(words)
    return max(sorted(counts), key=counts.__getitem__)
