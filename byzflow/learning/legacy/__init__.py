"""The file readers of byzflow 0.1, for `data.reader = "legacy"` and for checkpoints of that version.

They misread some files. Never correct them: a stored model fits only the inputs that it was trained on.
"""
