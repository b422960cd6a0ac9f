"""Data as users bring them. Run in this folder: byzflow run run.toml --set data.name=own:right"""

import numpy as np

r = np.random.default_rng(0)
y = r.integers(0, 3, 200)
x = (r.normal(size=(200, 4)) + 2 * y[:, None]).astype("float32")


def right():
    return x[:150], y[:150], x[150:], y[150:]


def fractions():  # a regression's target, or probabilities
    t = r.random(200)
    return x[:150], t[:150], x[150:], t[150:]


def words():  # as CSV files and folders of images name their classes
    t = np.array(["cat", "dog", "eel"])[y]
    return x[:150], t[:150], x[150:], t[150:]


def column():  # a table's column of shape (n, 1)
    return x[:150], y[:150, None], x[150:], y[150:, None]


def backwards():  # reversed with [::-1]
    return x[::-1][50:], y[::-1][50:], x[150:], y[150:]


def pairs():  # as Keras gives them
    return (x[:150], y[:150]), (x[150:], y[150:])
