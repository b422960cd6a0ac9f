"""Find the families of arrays in which each site trains its own members, such as heads, experts or class prototypes.

Alone, such an array looks like a frozen one that an attacker rewrites. The difference is that its siblings have other
owners.
"""

import re
import zlib
from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence

import numpy as np

from byzflow.passes import ArrayPasses
from byzflow_aggregators.auto.steps.notation import Mask, find_reference

NUMBER = "#"
# Without telling names, only its size sets a head apart from a backbone's layer with the same inputs.
MAX_SIZE_RATIO = 4.0


def find_families(arrays: ArrayPasses, is_owner: Mask, f: int) -> Iterator[tuple[int, list[int]]]:
    """Yield the id and the members of each personal family, those with the most owners first.

    `is_owner` is (arrays, n), and marks at most f senders in each array.
    """
    names = arrays.names
    shapes = arrays.shapes
    siblings = defaultdict(list)
    for index, name in enumerate(names):
        parts = name.split(".")
        for place in range(len(parts)):
            siblings[tuple(parts[:place]), tuple(parts[place + 1 :]), len(shapes[index])].append(index)
    personal = [(pattern, group) for pattern, group in siblings.items() if _is_personal(is_owner[group], f)]
    personal.sort(key=lambda family: -is_owner[family[1]].any(0).sum())
    for pattern, group in personal:
        place = len(pattern[0])
        owners = is_owner[group]
        stems = [_list_stems(names[index].split(".")[place]) for index in group]
        usual_stems = _find_usual_traits(stems, owners, f)
        is_named = _is_telling(pattern[0], arrays, f) or bool(usual_stems - {NUMBER})
        is_member = _match_shapes([shapes[index] for index in group], owners, f, is_named)
        if usual_stems:
            is_member &= [not usual_stems.isdisjoint(array_stems) for array_stems in stems]
        yield zlib.crc32(ascii(pattern).encode()), np.array(group)[is_member].tolist()


def _is_personal(is_owner: Mask, f: int) -> bool:
    """Return whether two honest senders own different arrays. Sites that only train to different depths do not."""
    if len(is_owner) < 2:
        return False
    is_sole_owner = is_owner[is_owner.sum(1) == 1].any(0)
    return bool(is_owner.any(0).sum() > 2 * f or is_sole_owner.sum() > f + 1)


def _is_telling(prefix: tuple[str, ...], arrays: ArrayPasses, f: int) -> bool:
    """Return whether a prefix sets some arrays apart, as "heads" does. A wrapper's "model" also covers the backbone."""
    covers_all = all(tuple(name.split(".")[: len(prefix)]) == prefix for name in arrays.names)
    has_backbone = ((arrays.norms.l2 > 0).sum(1) > 2 * f).any()
    return bool(prefix) and not (covers_all and has_backbone)


def _list_stems(component: str) -> set[Hashable]:
    """Return what a component may share with its siblings: `head3` and `head_cats` both begin with "head"."""
    if component.isdigit():
        return {NUMBER}
    words = re.findall(r"\d+|[^\W\d_]+", component)
    if len(words) < 2:
        return set()
    return {("first", words[0]), ("last", words[-1])}


def _find_usual_traits(traits: Sequence[set[Hashable]], is_owner: Mask, f: int) -> set[Hashable]:
    """Return the traits that the arrays of all but f owners have. Attackers cannot bring in an array without them."""
    holders: dict[Hashable, Mask] = defaultdict(lambda: np.zeros(is_owner.shape[1], bool))
    for array_traits, owners in zip(traits, is_owner, strict=True):
        for trait in array_traits:
            holders[trait] |= owners
    min_holders = is_owner.any(0).sum() - f
    return {trait for trait, owners in holders.items() if owners.sum() >= min_holders}


def _match_shapes(shapes: Sequence[tuple[int, ...]], is_owner: Mask, f: int, is_named: bool) -> Mask:
    """Return the arrays that have a usual length on all axes but one, such as that of the classes."""
    deviations = np.zeros(len(shapes), int)
    has_varying_axis = False
    for lengths in zip(*shapes, strict=True):
        usual_lengths = _find_usual_traits([{length} for length in lengths], is_owner, f)
        if usual_lengths:
            deviations += [length not in usual_lengths for length in lengths]
        else:
            has_varying_axis = True
    is_match: Mask = deviations <= 1
    if is_named:
        return is_match
    sizes = np.array([np.prod(shape) for shape in shapes])
    max_size = find_reference((sizes[:, None] * is_owner).max(0), f)[0]
    if has_varying_axis:
        max_size *= MAX_SIZE_RATIO
        is_match = deviations == 0
    is_match &= sizes <= max_size
    return is_match
