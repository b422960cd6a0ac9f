"""Folders of images: one folder for each class, perhaps inside one for each place that the images come from."""

from collections import Counter
from collections.abc import Sequence
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from byzflow.errors import DataError, format_error
from byzflow.learning.upgrade.samples import Samples

ENDINGS = (".png", ".jpg", ".jpeg", ".bmp", ".webp", ".tif", ".tiff", ".ppm", ".pgm", ".gif")
RESIZED_SIDE = 32  # pixels, for images of different sizes
MAX_BYTES = 2**31  # bytes of all images together


def read_images(root: Path, column: str) -> Samples:
    """Return the images below a folder. Their class is the folder that they are in."""
    files = [file for file in sorted(root.rglob("*")) if file.suffix.lower() in ENDINGS and file.is_file()]
    if not files:
        raise DataError(f"{root} holds no images, table or data of LEAF")
    depth = Counter(len(file.relative_to(root).parts) for file in files)
    if len(depth) > 1 or not {*depth} <= {2, 3}:
        raise DataError(
            f"{root} needs one folder of images for each class: {files[0].relative_to(root)} is in another place"
        )
    if column and ({*depth} != {3} or column != "folder"):
        raise DataError(f"{root}: images are divided by column:folder, which needs a folder of classes for each node")
    x, notes = decode_images(files, str(root))
    groups = np.array([file.relative_to(root).parts[0] for file in files]) if column else None
    return Samples(x, np.array([file.parent.name for file in files]), groups, notes)


def decode_images(files: Sequence[Path | bytes], source: str) -> tuple[NDArray[np.uint8], tuple[str, ...]]:
    """Return images (n, channels, height, width), and a note if they were resized because their sizes differ."""
    try:
        from PIL import Image
    except ImportError:
        raise DataError(f"{source}: images need Pillow: pip install pillow") from None

    def open_image(file: Path | bytes) -> Any:
        try:
            return Image.open(BytesIO(file) if isinstance(file, bytes) else file)
        except (OSError, ValueError, Image.DecompressionBombError) as error:
            name = file if isinstance(file, Path) else source
            raise DataError(f"{name} is not a readable image: {format_error(error)}") from None

    sizes, grey = Counter[tuple[int, int]](), True
    for file in files:
        with open_image(file) as image:
            sizes[image.size] += 1
            grey = grey and image.mode in ("L", "1")
    width, height = size = next(iter(sizes)) if len(sizes) == 1 else (RESIZED_SIDE, RESIZED_SIDE)
    shape = (len(files), height, width) if grey else (len(files), height, width, 3)
    if (needed := int(np.prod(shape, dtype=np.int64))) > MAX_BYTES:
        raise DataError(
            f"{source}: {len(files)} images of {width} x {height} need {needed} bytes, at most {MAX_BYTES}: resize them"
        )
    pixels = np.empty(shape, np.uint8)
    for index, file in enumerate(files):
        with open_image(file) as image:
            try:
                converted = image.convert("L" if grey else "RGB")
            except (OSError, ValueError) as error:
                raise DataError(f"{file if isinstance(file, Path) else source} is cut: {format_error(error)}") from None
            pixels[index] = np.asarray(converted if converted.size == size else converted.resize(size))
    notes = (f"images of {len(sizes)} sizes are resized to {RESIZED_SIDE} x {RESIZED_SIDE}",) if len(sizes) > 1 else ()
    return pixels[:, None] if grey else np.ascontiguousarray(pixels.transpose(0, 3, 1, 2)), notes
