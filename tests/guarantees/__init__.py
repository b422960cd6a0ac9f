"""The guarantees of docs/limits.md, mostly on drawn setups."""
