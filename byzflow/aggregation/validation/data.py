"""The samples of a `ValidationLoss`: read once from any kind of data, with each class at its share."""

import heapq
import math
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from logging import getLogger
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset, TensorDataset, default_collate

from byzflow.aggregation.validation.batches import (
    BATCH_SIZE,
    KINDS,
    count_samples,
    find_targets,
    has_one_target,
    has_rows,
    is_sorted_by_class,
    join_classes,
    join_rows,
    list_classes,
    list_tensors,
    make_chunks,
    map_tensors,
    pool_rows,
    shuffle_rows,
    split_large_batch,
    split_rows,
    splits_classes,
    take_rows,
)
from byzflow.aggregation.validation.trial import TRIAL_ROWS, Rows, Trial
from byzflow.errors import ArgumentError, DataError, ModelError, format_error

MAX_READ_SAMPLES = 200_000  # a stream may never end
FEW_SAMPLES = 5  # of a class
SPARE_FACTOR = 3  # a stream's class shares are known only at its end, so it keeps more rows until then
MAX_ADDED_SHARE = 0.25  # of the samples, for classes whose share is below one sample. More would balance the classes.
EMPTY = "ValidationLoss needs at least one sample, and data is empty: pass about 200 clean ones"
ReadRows = Callable[[list[int]], Any]


class SampleReader:
    def __init__(self, trial: Trial, max_samples: int) -> None:
        self._trial = trial
        self._max_samples = max_samples
        self._counts: Counter[int] = Counter()  # of the classes in all data
        self._has_own_batches = True
        self._may_mix = True  # the rows of different batches
        self._doubts: list[str] = []
        self.rows = Rows.FIXED
        self.joins_outputs = self.may_shuffle = False

    def read_batches(self, data: Any) -> list[Any]:
        """Return copies of all samples, or of a seeded choice. Raises an error of byzflow for a certain mistake."""
        batches = self._read_data(data)
        classes = join_classes(batches)
        self._note_rare_classes(Counter(classes))
        if self._doubts:
            advice = "To decide everything yourself, pass a plain function as server_loss"
            getLogger("byzflow").warning("%s. %s", "; ".join(self._doubts), advice)
        are_rows_samples = (self._has_own_batches or bool(classes)) and all(map(has_rows, batches))
        if self.rows == Rows.INDEPENDENT or (self.rows == Rows.RANDOM and are_rows_samples):
            self.may_shuffle = self._may_mix or self._may_shuffle_anyway(batches)
        may_mix = self._may_mix or (is_sorted_by_class(batches) and splits_classes(batches))
        may_regroup = self.rows == Rows.INDEPENDENT and are_rows_samples and may_mix
        if may_regroup and len(batches) > 1 and self._trial.is_mean(batches[0]):
            self.joins_outputs = _have_equal_targets(batches) and self._trial.can_join_outputs(batches)
            if is_sorted_by_class(batches) and self._is_sound(shuffled := shuffle_rows(batches)):
                return shuffled  # a step that weights the classes by itself needs them together
        return batches

    def _may_shuffle_anyway(self, batches: list[Any]) -> bool:
        """Sorted or single rows give no batch statistics. A loss that broadcasts is right only for single ones."""
        lacks_statistics = is_sorted_by_class(batches) or max(map(count_samples, batches)) == 1
        with suppress(RuntimeError):  # a sparse tensor has no rows to take
            return lacks_statistics and self._is_sound(shuffle_rows(batches))
        return False

    def _read_data(self, data: Any) -> list[Any]:
        if type(data) is TensorDataset:
            data = list(data.tensors)
        arrays = list(data.values()) if isinstance(data, Mapping) else data
        is_table = isinstance(arrays, tuple | list) and all(isinstance(part, Tensor | np.ndarray) for part in arrays)
        if is_table and arrays:
            return self._read_table(data, [tuple(part.shape) for part in arrays])
        is_dataset = isinstance(data, Dataset) or hasattr(data, "column_names")  # of Hugging Face
        if is_dataset and not isinstance(data, IterableDataset):
            return self._read_dataset(data)
        if not isinstance(data, Iterable) or isinstance(data, str | Tensor | np.ndarray | Mapping):
            raise ArgumentError(f"the data of ValidationLoss must be {KINDS}, got {type(data).__name__}")
        items = (map_tensors(_copy_tensor, item) for item in data)
        head = list(islice(items, TRIAL_ROWS))
        if not head:
            raise DataError(EMPTY)
        stream: Iterator[Any] = chain(head, items)
        is_batched = isinstance(data, DataLoader) and data.batch_sampler is not None
        self._has_own_batches = is_dataset or (not is_batched and self._are_samples(head))
        if self._has_own_batches:
            single = stream
            chunks = iter(lambda: list(islice(single, BATCH_SIZE)), [])
            stream = (part for chunk in chunks for part in split_large_batch(_collate_samples(chunk)))
        batches = self._read_stream(stream)
        if isinstance(data, Sized) and next(stream, None) is not None:
            self._doubts.append("ValidationLoss read only the start of its data: shuffle them, or pass a Dataset")
        return batches

    def _are_samples(self, items: list[Any]) -> bool:
        """Return whether the items are single samples. Many layers also accept one as if it were a batch."""
        trial, first = self._trial, items[0]
        rows = trial.classify_rows(first)
        if rows == Rows.INDEPENDENT or (len(items) == 1 and trial.can_evaluate(first)):
            return False
        with suppress(DataError):
            stacked = _collate_samples(items[:4])
            if trial.classify_rows(stacked) > max(rows, Rows.ORDERED):
                # A batch can lose a row, unlike features or channels. If both readings agree, an item counts as one.
                is_batch = rows > Rows.FIXED and trial.can_evaluate(take_rows(first, range(1, count_samples(first))))
                return not is_batch or trial.have_equal_loss(items[:4], [stacked])
        return has_one_target(first) and not trial.can_evaluate(first)

    def _read_table(self, table: Any, shapes: list[tuple[int, ...]]) -> list[Any]:
        if len({shape[:1] for shape in shapes}) > 1 or () in shapes:
            raise DataError(f"ValidationLoss needs tensors with one row for each sample, got the shapes {shapes}")
        size = shapes[0][0]
        self._has_own_batches = size > self._max_samples
        classes = self._read_classes(size, partial(take_rows, find_targets(table)), size)
        return self._draw_samples(size, classes, lambda rows: map_tensors(_copy_tensor, take_rows(table, rows)))

    def _read_dataset(self, dataset: Any) -> list[Any]:
        size = len(dataset)
        stored = _get_stored_targets(dataset)
        has_stored = stored is not None and size > self._max_samples
        if has_stored:  # a transform may change them
            compared = range(0, size, 1 + size // BATCH_SIZE)
            pairs = (map_tensors(_copy_tensor, (stored[row], find_targets(dataset[row]))) for row in compared)
            has_stored = all(np.array_equal(*pair) for pair in pairs)

        def read_targets(rows: list[int]) -> Any:
            with suppress(DataError):
                return _collate_samples([stored[row] if has_stored else find_targets(dataset[row]) for row in rows])
            return None

        classes = self._read_classes(size, read_targets, max(MAX_READ_SAMPLES, self._max_samples))
        return self._draw_samples(size, classes, lambda rows: _collate_samples([dataset[row] for row in rows]))

    def _read_classes(self, size: int, read_targets: ReadRows, max_read: int) -> dict[int, int]:
        """Return the class of each row, in a random order. Return nothing for other targets, or if all rows stay."""
        classes: dict[int, int] = {}
        if size > self._max_samples:
            order = np.random.default_rng(0).choice(size, min(size, max_read), replace=False).tolist()
            for rows in make_chunks(order, BATCH_SIZE):
                labels = list_classes(map_tensors(_copy_tensor, read_targets(rows)))
                if not labels:
                    self._counts.clear()
                    return {}
                self._counts.update(labels)
                if len(self._counts) > self._max_samples:
                    return {}
                classes.update(zip(rows, labels, strict=True))
        return classes

    def _draw_samples(self, size: int, classes: dict[int, int], read_batch: ReadRows) -> list[Any]:
        if not size:
            raise DataError(EMPTY)
        if self._counts:
            self._clear_counts_of_regression(read_batch([0]))
        if self._can_stratify():
            rows = self._stratify(list(classes), list(classes.values()))
        else:
            rows = random.Random(0).sample(range(size), min(size, self._max_samples))
        chunks = make_chunks(sorted(rows), BATCH_SIZE)
        batches = [part for chunk in chunks for part in split_large_batch(read_batch(chunk))]
        self._has_own_batches |= len(batches) > 1
        self._doubts += self._trial.list_doubts(batches)
        self.rows = self._classify_rows(batches[0])
        return batches

    def _clear_counts_of_regression(self, batch: Any) -> None:
        """Its targets may be integers too, and a sample of each value would favour the outliers."""
        if len(self._counts) > 2 and self._trial.has_one_output(batch):
            self._counts.clear()

    def _can_stratify(self) -> bool:
        rate = self._max_samples / max(self._counts.total(), 1)
        added = sum(max(0, 1 - rate * count) for count in self._counts.values())
        return 0 < len(self._counts) <= self._max_samples and added <= max(1, MAX_ADDED_SHARE * self._max_samples)

    def _stratify(self, items: list[Any], classes: list[int]) -> list[Any]:
        """Return the first items of each class: one, and further ones by its share (Sainte-Laguë's method)."""
        seen: Counter[int] = Counter()
        priorities = []
        for label in classes:
            priorities.append((seen[label] + 0.5) / self._counts[label] if seen[label] else 0)
            seen[label] += 1
        chosen = heapq.nsmallest(self._max_samples, range(len(items)), key=priorities.__getitem__)
        return [items[index] for index in sorted(chosen)]

    def _read_stream(self, stream: Iterator[Any]) -> list[Any]:
        limit = max(MAX_READ_SAMPLES, self._max_samples)
        stream = filter(count_samples, islice(stream, limit))
        head = list(islice(stream, TRIAL_ROWS))
        if not head:
            raise DataError(EMPTY)
        self.rows = self._classify_head(head)
        may_split = self.rows >= Rows.COUPLED or self._has_own_batches
        whole, single = _Reservoir(self._max_samples, 1), _Reservoir(SPARE_FACTOR * self._max_samples, FEW_SAMPLES)
        num_read = 0
        for batch in chain(head, stream):
            size = count_samples(batch, self.rows == Rows.ORDERED)
            classes = list_classes(find_targets(batch))
            self._counts.update(classes)
            if len(classes) != size or len(self._counts) > self._max_samples:
                classes = []
            whole.add_item(batch, None, size, set(classes))
            if self.rows == Rows.INDEPENDENT and not has_rows(batch):
                self.rows = Rows.FIXED
            # Rows with unequal targets would end up alone, and a masked text may then have no loss.
            may_split = may_split and has_rows(batch) and _have_equal_targets([head[0], batch])
            if may_split:
                for row in range(count_samples(batch)):
                    single.add_item(batch, row, 1, classes[row : row + 1])
            num_read += size
            if num_read >= limit:
                break
        if self._counts.total() != num_read:
            self._counts.clear()
        self._clear_counts_of_regression(head[0])
        batches = whole.list_batches(covers_classes=self._can_stratify())
        self._may_mix = self._has_own_batches
        if self.rows >= Rows.RANDOM and not self._may_mix:
            with suppress(Exception):  # the user's code may reject a changed batch in any way
                pool = pool_rows(batches)
                self._may_mix = self._trial.adds_rows(pool, join_classes([pool]))
        skew = self._describe_skew(Counter(join_classes(batches)))
        is_sorted = bool(skew) and len(batches) > 1 and is_sorted_by_class(batches)  # unlike the clients' batches
        if may_split and num_read > self._max_samples and (self._may_mix or is_sorted):
            items = single.list_items()
            items = self._stratify(items, join_classes(items)) if self._can_stratify() else items[: self._max_samples]
            mixed = join_rows(items, max(map(count_samples, head)))
            if self._is_sound(mixed):  # the trial's few rows may have had equal lengths
                if not self._may_mix:
                    self._doubts += skew
                return mixed
            self.rows = Rows.FIXED
        elif may_split and (largest := max(map(count_samples, batches))) > self._max_samples:
            problem = f"ValidationLoss keeps a batch of {largest} samples whole, since its rows interact"
            self._doubts.append(f"{problem}: pass smaller batches, or max_samples={largest}")
        self._doubts += self._trial.list_doubts(batches) + skew
        return batches

    def _classify_head(self, head: list[Any]) -> Rows:
        batch = max(head, key=count_samples)
        if not all(map(has_rows, head)):
            shape = list_tensors(batch)[0].shape
            has_flat_targets = getattr(find_targets(batch), "shape", None) == (math.prod(shape[:2]),)
            # Either axis may be time. Counting the shorter one keeps enough samples.
            return Rows.ORDERED if has_flat_targets and len(shape) > 1 and shape[0] > shape[1] > 1 else Rows.FIXED
        if count_samples(batch) < 4:  # too few for two halves
            with suppress(RuntimeError):  # a sparse tensor has no rows to take
                batch = max(join_rows(split_rows(head), TRIAL_ROWS), key=count_samples)
        return self._classify_rows(batch)

    def _classify_rows(self, batch: Any) -> Rows:
        """Return ORDERED only for time steps. Many apps run an LSTM over the samples of a batch."""
        rows = self._trial.classify_rows(batch)
        if rows != Rows.ORDERED:
            return rows
        if self._has_own_batches:
            problem = "the outputs of ValidationLoss's model depend on the order of the rows"
            self._doubts.append(f"{problem}: if time comes first, pass the clients' DataLoader, or [(x, y)]")
            return Rows.FIXED
        inputs, targets = list_tensors(batch)[0], find_targets(batch)
        has_two_axes = inputs.ndim >= (3 if inputs.is_floating_point() else 2)  # besides the features
        fits_targets = not isinstance(targets, Tensor) or targets.shape[:2] == inputs.shape[:2]
        return Rows.ORDERED if has_two_axes and fits_targets else Rows.FIXED

    def _is_sound(self, batches: list[Any]) -> bool:
        with suppress(ModelError, DataError):
            return not self._trial.list_doubts(batches)
        return False

    def _describe_skew(self, kept: Counter[int]) -> list[str]:
        """Return a doubt if whole batches miss a class's share by far more than a random sample would."""
        total, size = self._counts.total(), kept.total()
        for label, count in self._counts.items():
            expected = size * count / total
            if abs(kept[label] - expected) > 4 * math.sqrt(expected) + FEW_SAMPLES:
                problem = f"ValidationLoss should keep these batches whole, but class {label} then has a share of"
                shares = f"{kept[label] / size:.1%} for {count / total:.1%}"
                return [f"{problem} {shares}: shuffle the data, or pass max_samples={total}"]
        return []

    def _note_rare_classes(self, kept: Counter[int]) -> None:
        few = [label for label, count in self._counts.items() if kept[label] < min(count, FEW_SAMPLES)]
        if few:
            label = min(few, key=self._counts.__getitem__)
            needed = math.ceil(self._counts.total() * min(1, FEW_SAMPLES / self._counts[label]))
            problem = f"ValidationLoss keeps {kept[label]} of the samples of class {label}, so it may miss harm to it"
            self._doubts.append(f"{problem}: raise max_samples from {self._max_samples} to {needed} or more")


class _Reservoir:
    """Each batch or row of a stream draws a number. The highest numbers stay, overall and within each class."""

    def __init__(self, max_samples: int, max_of_class: int) -> None:
        self._room = max_samples
        self._max_of_class = max_of_class
        self._generator = random.Random(0)
        self._position = 0
        self._heap: list[Any] = []
        self._class_heaps: dict[int, list[Any]] = {}

    def add_item(self, batch: Any, row: int | None, size: int, classes: Iterable[int]) -> None:
        number = self._generator.random()
        self._position += 1
        heaps = [self._class_heaps.setdefault(label, []) for label in classes]
        heaps = [heap for heap in heaps if len(heap) < self._max_of_class or number > heap[0].number]
        if not heaps and self._room <= 0 and number < self._heap[0].number:
            return
        entry = _Entry(number, self._position, size, batch if row is None else take_rows(batch, [row]))
        for heap in heaps:
            heapq.heappush(heap, entry)
            if len(heap) > self._max_of_class:
                heapq.heappop(heap)
        heapq.heappush(self._heap, entry)
        self._room -= size
        while self._room + self._heap[0].size <= 0:
            self._room += heapq.heappop(self._heap).size

    def list_items(self) -> list[Any]:
        """Return all that stayed, the highest number first."""
        entries = {entry.position: entry for entry in chain(self._heap, *self._class_heaps.values())}
        return [entry.item for entry in sorted(entries.values(), reverse=True)]

    def list_batches(self, covers_classes: bool) -> list[Any]:
        """Return the batches in their order, with a further one for each class that they lack."""
        entries = chain(self._heap, *self._class_heaps.values()) if covers_classes else self._heap
        batches = {entry.position: entry.item for entry in entries}
        return [batches[position] for position in sorted(batches)]


class _Entry(NamedTuple):
    number: float
    position: int
    size: int
    item: Any


def _get_stored_targets(dataset: Any) -> Any:
    """Return the attribute `targets`, as in torchvision, or None. It saves decoding each image."""
    if type(dataset) is Subset:
        whole = _get_stored_targets(dataset.dataset)
        return None if whole is None else [whole[row] for row in dataset.indices]
    stored = getattr(dataset, "targets", None)
    is_column = isinstance(stored, list | Tensor | np.ndarray) and len(stored) == len(dataset)
    return stored if is_column else None


def _have_equal_targets(batches: list[Any]) -> bool:
    return len({getattr(find_targets(batch), "shape", ())[1:] for batch in batches}) == 1


def _collate_samples(samples: list[Any]) -> Any:
    if isinstance(samples[0], Mapping):  # torch would transpose a list of token ids
        samples = [{key: _convert_numbers(value) for key, value in sample.items()} for sample in samples]
    try:
        return map_tensors(_copy_tensor, default_collate(samples))
    except (RuntimeError, TypeError, KeyError) as error:
        problem = f"ValidationLoss cannot join the Dataset's samples ({format_error(error):.100})"
        raise DataError(f"{problem}: pass a DataLoader with your collate_fn") from None


def _convert_numbers(value: Any) -> Any:
    with suppress(TypeError, ValueError, RuntimeError):  # texts stay
        if isinstance(value, list) and not list_tensors(value):
            return torch.tensor(value)
    return value


def _copy_tensor(array: Any) -> Any:
    if isinstance(array, Tensor):
        return array.detach().to("cpu", copy=True)
    return array.tolist() if array.dtype.kind in "OSU" else torch.from_numpy(array.copy())
