"""Images as cameras and scanners save them, in folders as people name them."""

import re

import numpy as np
import pytest
from PIL import Image

from byzflow.errors import DataError
from byzflow.learning.readers.dispatch import read_samples
from byzflow.learning.readers.image_folders import decode_images
from byzflow.learning.samples import ReadOptions

GREY = np.arange(24, dtype=np.uint8).reshape(4, 6) * 10


def save_images(root, *names, pixels=GREY, **options):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(root / name, **options)
    return [root / name for name in names]


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize(
    ("name", "dtype"),
    [
        ("a.png", "uint16"),
        ("a.tif", "uint16"),
        ("a.tif", ">u2"),
        ("a.tif", "int32"),
        ("a.tif", "float32"),
        ("a.pgm", "uint16"),
    ],
)
def test_deep_images_keep_their_values(tmp_path, name, dtype):
    pixels = (GREY.astype(int) * 200 + 1000).astype(dtype)
    paths = save_images(tmp_path, name, pixels=pixels)
    assert decode_images(paths).tolist() == [[pixels.tolist()]]
    resized = decode_images(paths, (3, 2, 3))
    assert resized.shape == (1, 3, 2, 3)
    assert resized.mean() == pytest.approx(pixels.mean(), rel=0.01)


@pytest.mark.parametrize("ending", ["png", "jpg", "tif", "webp"])
def test_exif_turns_an_image_upright(tmp_path, ending):
    exif = Image.Exif()
    exif[0x0112] = 6
    options = {"quality": 100} if ending in ("jpg", "webp") else {}
    paths = save_images(tmp_path, f"turned.{ending}", pixels=np.rot90(GREY).copy(), exif=exif, **options)
    pixels = decode_images([*paths, *save_images(tmp_path, "upright.png")])
    assert pixels.shape[2:] == GREY.shape
    np.testing.assert_allclose(pixels[0, 0].astype(int), GREY, atol=5)


def test_transparent_parts_are_white_and_other_colour_spaces_are_rgb():
    drawing = np.zeros((4, 6, 4), np.uint8)
    drawing[..., 3] = GREY
    grey = Image.fromarray(GREY)
    pixels = decode_images([Image.fromarray(drawing), grey.convert("CMYK"), grey.convert("P"), grey.convert("LA")])
    assert pixels[:, 1].tolist() == [(255 - GREY).tolist(), *[GREY.tolist()] * 3]


@pytest.mark.slow
def test_photos_of_a_phone_become_small(tmp_path):
    [photo] = save_images(tmp_path, "a/0.jpg", pixels=np.full((3024, 4032, 3), 77, np.uint8))
    (tmp_path / "b").mkdir()
    for number in range(1, 48):
        (tmp_path / "ab"[number % 2] / f"{number}.JPG").write_bytes(photo.read_bytes())
    (tmp_path / "a" / "IMG_1.HEIC").write_bytes(b"")
    samples, _ = read_samples(tmp_path, ReadOptions())
    assert samples.array.shape == (48, 3, 32, 32)
    assert (samples.array == 77).all()
    assert samples.notes == (
        "images of 4032 x 3024 are resized to 32 x 32",
        "1 .heic files are not used: convert them to PNG",
    )


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("train", "test"),
    [
        ("Training/{}", "Testing/{}"),
        ("train/{}", "val/{}"),
        ("seg_train/seg_train/{}", "seg_test/seg_test/{}"),
        ("data/training_set/{}", "data/test_set/{}"),
        ("{}/train", "{}/test"),
    ],
)
def test_folders_for_training_and_test_under_their_usual_names(tmp_path, train, test):
    for kind in ("cat", "dog"):
        save_images(
            tmp_path, f"{train.format(kind)}/1.png", f"{train.format(kind)}/2.png", f"{test.format(kind)}/3.png"
        )
        save_images(tmp_path, f"{train.format(kind)}/.ipynb_checkpoints/1.png", f"__MACOSX/{kind}/1.png")
        (tmp_path / train.format(kind) / "._1.png").write_bytes(b"of macOS")
    sets = read_samples(tmp_path, ReadOptions())
    assert [(len(samples), samples.labels.words) for samples in sets] == [(4, ("cat", "dog")), (2, ("cat", "dog"))]


@pytest.mark.parametrize("classes", [("freight_train", "test_tube"), ("car", "train")])
def test_classes_may_be_called_train(tmp_path, classes):
    save_images(tmp_path, *(f"{kind}/1.png" for kind in classes))
    train, test = read_samples(tmp_path, ReadOptions())
    assert (train.labels.words, test) == (classes, None)


def test_images_without_classes_serve_for_prediction_and_not_as_a_test_set(tmp_path):
    save_images(tmp_path, "train/a/1.png", "train/b/1.png", "test/1.png", "test/2.png")
    train, test = read_samples(tmp_path, ReadOptions())
    assert (len(train), test) == (2, None)
    (note,) = train.notes
    assert re.search(r"test .*no labels", note)
    options = ReadOptions(labelled=False, image_shape=(3, 2, 2))
    for path, sources in (("test", ("1.png", "2.png")), ("test/2.png", ("2.png",))):
        samples, _ = read_samples(tmp_path / path, options)
        assert (samples.labels, samples.sources, samples.array.shape[1:]) == (None, sources, (3, 2, 2))


def test_links_are_followed_once(tmp_path):
    save_images(tmp_path, "store/1.png", "set/a/1.png")
    (tmp_path / "set" / "b").symlink_to(tmp_path / "store")
    (tmp_path / "set" / "a" / "up").symlink_to(tmp_path / "set")
    assert read_samples(tmp_path / "set", ReadOptions())[0].sources == ("a/1.png", "b/1.png")


def test_images_that_do_not_fit_together_are_named(tmp_path):
    save_images(tmp_path, "a/1.png", "b/1.png")
    [deep] = save_images(tmp_path, "b/deep.png", pixels=GREY.astype(np.uint16))
    with pytest.raises(DataError, match=r"1\.png.*8 bits.*deep\.png"):
        read_samples(tmp_path, ReadOptions())
    deep.rename(tmp_path / "stray.png")
    with pytest.raises(DataError, match=r"stray\.png is in another place"):
        read_samples(tmp_path, ReadOptions())
