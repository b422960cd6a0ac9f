"""Images as pixels: one folder for each class, perhaps inside one for each place that the images come from."""

import warnings
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from io import BytesIO
from math import prod
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from byzflow.errors import DataError, format_error
from byzflow.learning.readers.cells import normalize_cell
from byzflow.learning.readers.columns import MissingLabels
from byzflow.learning.samples import ReadOptions, Samples, Words

ENDINGS = (".png", ".jpg", ".jpeg", ".jfif", ".bmp", ".webp", ".avif", ".tif", ".tiff", ".ppm", ".pgm", ".pbm", ".gif")
RESIZED_SIDE = 32  # pixels, for images of different sizes and for large ones
MAX_PIXELS = 2**20
MAX_VALUES = 2**31
EXIF_ORIENTATION = 0x0112
Shape = tuple[int, int, int]
"""Channels, height and width."""


def read_images(root: Path, files: Mapping[Path, Path], options: ReadOptions) -> Samples:
    """Return the images at these paths below `root`. Each path maps to the one whose folders name class and group."""
    depths = Counter(len(path.parts) for path in files.values())
    depth = depths.most_common(1)[0][0]
    stray = next((file for file, path in files.items() if len(path.parts) != depth or not 2 <= depth <= 3), None)
    if stray is not None and options.labelled:
        error = MissingLabels if depths.keys() == {1} else DataError
        raise error(f"{root} needs one folder of images for each class: {stray} is in another place")
    grouped = options.group and options.labelled
    if grouped and (depth != 3 or options.group != "folder"):
        raise DataError(f"{root}: images are divided by column:folder, which needs a folder of classes for each node")
    pixels, notes = decode_with_notes([root / file for file in files], options.image_shape, str(root))
    return Samples(
        labels=Words.from_cells([normalize_cell(path.parent.name) for path in files.values()])
        if stray is None
        else None,
        array=pixels,
        images=True,
        groups=np.array([path.parts[0] for path in files.values()]) if grouped else None,
        sources=tuple(file.as_posix() for file in files),
        notes=notes,
    )


def decode_images(images: Sequence[Any], shape: Shape | None = None) -> NDArray[Any]:
    """Return the pixels (n, channels, height, width) of paths, of the bytes of files, or of Pillow's images.

    They are uint8, or uint16 or float32 for deeper images. Images are turned as their EXIF data say, and transparent
    parts are white. Raises DataError for an image that cannot be read.
    """
    return decode_with_notes(images, shape, "images")[0]


def decode_with_notes(images: Sequence[Any], shape: Shape | None, source: str) -> tuple[NDArray[Any], tuple[str, ...]]:
    """Return the pixels as `decode_images` does, and notes on changes. Errors name `source`."""
    sizes, grey, several_frames = Counter[tuple[int, int]](), True, 0
    dtypes: dict[str, str] = {}
    for index, file in enumerate(images):
        with _open_image(file, source, index) as image:
            sizes[image.size[::-1] if _read_orientation(image) in (5, 6, 7, 8) else image.size] += 1
            dtypes.setdefault(dtype := _get_pixel_dtype(image), _name_image(file, source, index))
            grey = grey and (image.mode in ("L", "1") or dtype != "uint8")
            several_frames += image.format != "MPO" and getattr(image, "is_animated", False)
    if "uint8" in dtypes and len(dtypes) > 1:
        deep = next(name for dtype, name in dtypes.items() if dtype != "uint8")
        raise DataError(f"{dtypes['uint8']} has 8 bits for a pixel, and {deep} has more: save all with one depth")
    notes = [f"of {several_frames:,} images with several frames, only the first is used"] * bool(several_frames)
    if shape is None:
        width, height = next(iter(sizes), (RESIZED_SIDE, RESIZED_SIDE))
        if len(sizes) > 1 or width * height > MAX_PIXELS:
            original = f"{len(sizes)} sizes" if len(sizes) > 1 else f"{width} x {height}"
            notes.append(f"images of {original} are resized to {RESIZED_SIDE} x {RESIZED_SIDE}")
            width = height = RESIZED_SIDE
        shape = (1 if grey else 3, height, width)
    if shape[0] not in (1, 3):
        raise DataError(f"{source}: images have 1 or 3 channels, and {shape[0]} are needed: use an .npz file")
    if (count := len(images) * prod(shape)) > MAX_VALUES:
        raise DataError(
            f"{source}: {len(images):,} images of {shape[2]} x {shape[1]} have {count:,} values, at most "
            f"{MAX_VALUES:,}: resize them"
        )
    pixels = np.empty((len(images), *shape), np.result_type(np.uint8, *dtypes))
    for index, file in enumerate(images):
        with _open_image(file, source, index) as image:
            if image is not file and prod(image.size) > MAX_PIXELS:
                image.draft(None, (2 * max(shape[1:]),) * 2)  # JPEG decodes a smaller image much faster
            values = _convert_to_pixels(image, shape)
            if not np.isfinite(values).all():
                raise DataError(f"{_name_image(file, source, index)} has pixels that are NaN or infinite: fill them")
            pixels[index] = values.round() if pixels.dtype == np.uint16 else values
    return pixels, tuple(notes)


def _name_image(file: Any, source: str, index: int) -> str:
    return str(file) if isinstance(file, Path | str) else f"{source}: image {index + 1}"


@contextmanager
def _open_image(file: Any, source: str, index: int) -> Iterator[Any]:
    """Open an image, and turn the errors of the block into DataError."""
    try:
        from PIL import Image
    except ImportError:
        raise DataError(f"{source}: images need Pillow: pip install pillow") from None
    try:
        with warnings.catch_warnings(action="ignore"):  # about large images and broken metadata
            if isinstance(file, Image.Image):
                yield file
            else:
                # With a path, Pillow maps a TIFF file into memory, and scrambles one that EXIF turns.
                with (
                    BytesIO(file) if isinstance(file, bytes) else open(file, "rb") as stream,
                    Image.open(stream) as image,
                ):
                    yield image
    except DataError, MemoryError:
        raise
    except Exception as error:  # a broken file raises almost any
        name = _name_image(file, source, index)
        raise DataError(f"{name} is not a readable image ({format_error(error)}): replace or delete it") from None


def _read_orientation(image: Any) -> int:
    """Return how EXIF turns an image, from 1 for not at all to 8."""
    if "exif" not in image.info:  # PNG would be decoded to look for it, and Pillow turns TIFF itself
        return 1
    return int(image.getexif().get(EXIF_ORIENTATION, 1))


def _get_pixel_dtype(image: Any) -> str:
    return "uint16" if image.mode.startswith("I;16") else "float32" if image.mode in ("I", "F") else "uint8"


def _convert_to_pixels(image: Any, shape: Shape) -> NDArray[Any]:
    """Return an upright image as an array of this shape, or with one channel."""
    from PIL import Image, ImageOps

    if _read_orientation(image) != 1:
        image = ImageOps.exif_transpose(image)
    if _get_pixel_dtype(image) != "uint8":  # `convert` would cut all values at 255
        image = Image.fromarray(np.asarray(image).astype(np.float32))
    else:
        if image.mode in ("RGBA", "LA", "PA") or "transparency" in image.info:
            image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
        image = image.convert("L" if shape[0] == 1 else "RGB")
    if image.size != (size := (shape[2], shape[1])):  # a cubic filter would leave the range of deep values
        image = image.resize(size, Image.Resampling.BILINEAR if image.mode == "F" else Image.Resampling.BICUBIC)
    return np.atleast_3d(np.asarray(image)).transpose(2, 0, 1)
