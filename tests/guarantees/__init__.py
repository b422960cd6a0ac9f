"""The six guarantees of docs/limits.md, on drawn setups."""
