"""The passes with compiled kernels, which read rows on the CPU in place."""
