"""The model "linear": its robust fit, and its coefficients."""
