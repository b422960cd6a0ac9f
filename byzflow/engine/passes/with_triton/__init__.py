"""The passes with Triton's kernels, on a GPU."""
