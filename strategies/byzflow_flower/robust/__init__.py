"""`Robust`, which gives any Flower strategy a robust aggregate in place of its average."""
