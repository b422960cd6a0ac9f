"""Times on a real GPU, each beside its baseline. `--device cpu --shrink 10000` tries a program without one."""
