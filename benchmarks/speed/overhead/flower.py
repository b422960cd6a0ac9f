"""Flower's strategies."""

from __future__ import annotations

from benchmarks.speed.overhead.timing import Row

ROWS: tuple[Row, ...] = ()
