"""Folders of images: one folder for each class, perhaps inside one for each place that the images come from."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from byzflow.errors import DataError, one_line

if TYPE_CHECKING:
    from byzflow.learning.legacy.data_files import Samples

ENDINGS = (".png", ".jpg", ".jpeg", ".bmp", ".webp", ".tif", ".tiff", ".ppm", ".pgm", ".gif")
SIDE = 32  # pixels, for images of different sizes
MOST = 2**31  # bytes of all images together


def read(root: Path, column: str) -> Samples:
    """Return the images below a folder. Their class is the folder that they are in. See `data_files.read`."""
    from byzflow.learning.legacy.data_files import Samples

    files = [each for each in sorted(root.rglob("*")) if each.suffix.lower() in ENDINGS and each.is_file()]
    if not files:
        raise DataError(f"{root} holds no images, table or data of LEAF")
    depth = Counter(len(each.relative_to(root).parts) for each in files)
    if len(depth) > 1 or not {*depth} <= {2, 3}:
        raise DataError(
            f"{root} needs one folder of images for each class: {files[0].relative_to(root)} is in another place"
        )
    if column and ({*depth} != {3} or column != "folder"):
        raise DataError(f"{root}: images are divided by column:folder, which needs a folder of classes for each node")
    x, told = decoded(files, str(root))
    groups = np.array([each.relative_to(root).parts[0] for each in files]) if column else None
    return Samples(x, np.array([each.parent.name for each in files]), groups, told)


def decoded(files: Sequence[Path | bytes], source: str) -> tuple[NDArray[np.uint8], tuple[str, ...]]:
    """Return images (n, channels, height, width), and a note if they were resized because their sizes differ."""
    try:
        from PIL import Image
    except ImportError:
        raise DataError(f"{source}: images need Pillow: pip install pillow") from None

    def opened(file: Path | bytes) -> Any:
        try:
            return Image.open(BytesIO(file) if isinstance(file, bytes) else file)
        except (OSError, ValueError, Image.DecompressionBombError) as error:
            name = file if isinstance(file, Path) else source
            raise DataError(f"{name} is no image that can be read: {one_line(error)}") from None

    sizes, grey = Counter[tuple[int, int]](), True
    for file in files:
        with opened(file) as image:
            sizes[image.size] += 1
            grey = grey and image.mode in ("L", "1")
    width, height = size = next(iter(sizes)) if len(sizes) == 1 else (SIDE, SIDE)
    shape = (len(files), height, width) if grey else (len(files), height, width, 3)
    if (needed := int(np.prod(shape))) > MOST:
        raise DataError(
            f"{source}: {len(files)} images of {width} x {height} take {needed} bytes, at most {MOST}: resize them"
        )
    found = np.empty(shape, np.uint8)
    for place, file in enumerate(files):
        with opened(file) as image:
            try:
                whole = image.convert("L" if grey else "RGB")
            except (OSError, ValueError) as error:
                raise DataError(f"{file if isinstance(file, Path) else source} is cut: {one_line(error)}") from None
            found[place] = np.asarray(whole if whole.size == size else whole.resize(size))
    told = (f"images of {len(sizes)} sizes are resized to {SIDE} x {SIDE}",) if len(sizes) > 1 else ()
    return found[:, None] if grey else np.ascontiguousarray(found.transpose(0, 3, 1, 2)), told
