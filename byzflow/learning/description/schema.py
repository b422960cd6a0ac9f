"""The description of the data: the meaning of each input and output of a model.

All nodes of a run have the same one. A site's claim about its own data has the same form, but may be incomplete.
"""

import hashlib
import json
import math
import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from typing import Annotated, Self

import msgspec
from msgspec import Meta

from byzflow.common.files import formats
from byzflow.errors import DataError, format_error
from byzflow.learning.readers import cells
from byzflow.learning.readers.columns import format_reason
from byzflow.learning.samples import Kind, ReadOptions

MAX_MAGNITUDE = 1e100  # sums of squares stay finite
MAX_SAMPLE_NUMBERS = 2**26
Centre = Annotated[float, Meta(ge=-MAX_MAGNITUDE, le=MAX_MAGNITUDE)]
Scale = Annotated[float, Meta(ge=0, le=MAX_MAGNITUDE)]
Text = Annotated[str, Meta(max_length=1000)]
RARE = "(rare)"
"""The class of all samples whose own class has too few rows. A claim has it once for each class that it withholds."""
_WHOLE_NUMBER = re.compile(r"(-?\d+)\.0+", re.ASCII)


class _Part(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    pass


class Input(_Part, frozen=True):
    """A column of a table. Its kind decides which of the other fields count.

    A number becomes (value - centre) / scale, and 0 if it is missing. A word becomes one input for each of `words`,
    which is 1 for this word and else 0. With `shares`, these inputs are scaled as numbers with such means are.
    """

    name: Text
    kind: Kind
    centre: Centre | None = None
    scale: Scale | None = None
    words: tuple[Text, ...] = ()
    shares: tuple[Annotated[float, Meta(ge=0, le=1)], ...] = ()
    missing: tuple[Text, ...] = ()
    """Cells that mean "no value", beside the usual ones."""
    reason: Text = ""
    """Why the column is unused; in a claim also why words or numbers are withheld."""

    @property
    def width(self) -> int:
        """The number of inputs that the column becomes."""
        return {"number": 1, "word": len(self.words), "unused": 0}[self.kind]


class Array(_Part, frozen=True):
    """Images (channels, height, width) or other arrays. The values `low` to `high` become 0 to 1."""

    shape: Annotated[tuple[Annotated[int, Meta(ge=1, le=MAX_SAMPLE_NUMBERS)], ...], Meta(min_length=1, max_length=7)]
    low: Centre
    high: Centre
    images: bool = False


class Label(_Part, frozen=True):
    """The result of a model: one of `classes`, or in a regression the number output * scale + centre."""

    name: Text = ""
    classes: tuple[Text, ...] = ()
    centre: Centre | None = None
    scale: Scale | None = None
    missing: tuple[Text, ...] = ()


class Description(_Part, frozen=True):
    """The label, and either the columns of a table or the form of an array."""

    label: Label
    columns: tuple[Input, ...] = ()
    array: Array | None = None
    _format: Annotated[int, Meta(ge=1, le=formats.DESCRIPTION)] = msgspec.field(default=1, name="format")
    standardize: tuple[tuple[Centre, ...], tuple[Annotated[float, Meta(gt=0)], ...]] | None = None
    """Only in a model's file: the means and deviations by which `data.standardize` changed the encoded inputs."""

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of one encoded sample."""
        return self.array.shape if self.array is not None else (sum(column.width for column in self.columns),)

    @property
    def target_scale(self) -> tuple[float, float] | None:
        """The centre and scale of a regression's target; None for classes."""
        label = self.label
        return None if label.centre is None or label.scale is None else (label.centre, label.scale)

    @property
    def outputs(self) -> int:
        return len(self.label.classes) or 1

    def to_json(self) -> bytes:
        """Return the form in which files keep the description, and nodes send it."""
        return msgspec.json.encode(self)

    @classmethod
    def from_json(cls, data: bytes | str) -> Self:
        """Return the description that `to_json` wrote. Raises DataError if it is malformed."""
        try:
            return msgspec.json.decode(data, type=cls)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise DataError(f"malformed description of the data: {format_error(error):.200}") from None

    def drop_unused(self) -> Self:
        """Return the description of what a model gets, without the unused columns and their reasons."""
        return msgspec.structs.replace(self, columns=tuple(column for column in self.columns if column.width))

    def digest(self) -> str:
        """Return a short hash. It ignores the last digits of numbers, which may differ between machines."""
        rounded = json.loads(self.to_json(), parse_float=lambda text: f"{float(text):.9g}")
        return hashlib.sha256(json.dumps(rounded).encode()).hexdigest()[:16]

    def check(self) -> None:
        """Raise DataError unless the description is complete, and a model can learn from such data."""
        _check_label(self.label)
        if self.array is not None:
            if self.columns:
                raise DataError("a description has columns or an array, not both")
            if self.array.images and (len(self.shape) != 3 or self.shape[0] not in (1, 3, 4)):
                raise DataError(f"array.shape of images must be [1 or 3 colours, height, width], got {[*self.shape]}")
            if not self.array.low < self.array.high:
                raise DataError(f"array.low must be below array.high, got {self.array.low:g} and {self.array.high:g}")
        _check_unique("the columns", (column.name for column in self.columns))
        for column in self.columns:
            _check_input(column)
        if not math.prod(self.shape):
            shown = self.columns[:5]
            reasons = "; ".join(f"{column.name}: {format_reason(column.reason) or 'unused'}" for column in shown)
            raise DataError(f"no column is left to learn from ({reasons}): check the data")
        if math.prod(self.shape) > MAX_SAMPLE_NUMBERS:
            raise DataError(f"a sample has at most {MAX_SAMPLE_NUMBERS} numbers, got the shape {self.shape}")

    def adapt_read_options(self, options: ReadOptions) -> ReadOptions:
        """Return the options with which a reader gives the columns and images that this description expects."""
        missing = [(column.name, column.missing) for column in self.columns if column.missing]
        excluded = {fold_name(name) for name, kind in options.kinds if kind == "unused"}  # a site has the last word
        kinds = [(column.name, column.kind) for column in self.columns if fold_name(column.name) not in excluded]
        values = [value for value in map(parse_number, self.label.classes) if not math.isnan(value)]
        if self.target_scale is not None or len(set(values)) < len(values):  # such as the codes 2.1 and 2.10
            kinds.append((options.label or self.label.name, "word" if values else "number"))
        if self.label.missing:
            missing.append((options.label or self.label.name, self.label.missing))
        shape = self.shape
        return replace(
            options,
            label=options.label or self.label.name,
            kinds=(*options.kinds, *kinds),
            missing=tuple(missing),
            image_shape=(shape[0], shape[1], shape[2]) if self.array is not None and self.array.images else None,
        )


def fold_name(name: str) -> str:
    """Return the form in which the names of columns are compared."""
    return cells.normalize_cell(name).casefold()


def fold_word(word: str) -> str:
    """Return the form in which the words and classes of different files are compared. "1.0" is "1"."""
    whole = _WHOLE_NUMBER.fullmatch(folded := fold_name(word))
    return whole[1] if whole else folded


def format_number(value: float) -> str:
    """Return a number as a word: 2.0 is "2"."""
    return str(int(value)) if float(value).is_integer() else str(value)


def parse_number(word: str) -> float:
    """Return the number that a word spells, or NaN."""
    number = cells.parse_number(cells.normalize_cell(word))
    return math.nan if number is None or number.unit or number.limit else number.value


def sort_words(words: Iterable[str]) -> tuple[str, ...]:
    """Return words in alphabetical order, or by value if all are numbers."""
    ordered = sorted(words)
    if all(math.isfinite(parse_number(word)) for word in ordered):
        ordered.sort(key=parse_number)
    return tuple(ordered)


def join_words(words: Iterable[str], limit: int = 5) -> str:
    names = [*words]
    return ", ".join(f"{name:.40}" for name in names[:limit]) + ", ..." * (len(names) > limit)


def _check_label(label: Label) -> None:
    if label.classes == (RARE,):
        step = 'set data.task = "regression" for a number, write data.description, or lower data.min_rows'
        raise DataError(f"too few rows describe the label {label.name}: {step}")
    if label.centre is None and label.scale is None:
        if len(label.classes) < 2:
            classes = f"only the class {label.classes[0]!r}" if label.classes else "no class"
            where = f"the column {label.name} has" if label.name else "the data have"
            raise DataError(f"{where} {classes}, and a model needs two at least: check data.label and the samples")
        _check_unique("label.classes", label.classes)
    elif label.classes:
        raise DataError("the label has classes, or centre and scale for a regression, not both")
    elif label.centre is None or not label.scale:
        raise DataError(f"the target {label.name} needs a centre and a scale > 0: check that its values differ")


def _check_input(column: Input) -> None:
    step = "write it, or let `byzflow describe --update` find it"
    if column.kind == "number" and (column.centre is None or not column.scale):
        raise DataError(f"the number column {column.name} needs a centre and a scale > 0: {step}")
    if column.kind == "word":
        if not column.words:
            raise DataError(f"the categorical column {column.name} needs its categories in `words`: {step}")
        _check_unique(f"the categories of {column.name}", column.words)
        if len(column.shares) not in (0, len(column.words)):
            raise DataError(f"the column {column.name} needs one share for each category, or no shares")


def _check_unique(location: str, names: Iterable[str]) -> None:
    if repeated := [name for name, count in Counter(names).items() if count > 1]:
        raise DataError(f"{repeated[0]!r} appears twice in {location}: remove one")
