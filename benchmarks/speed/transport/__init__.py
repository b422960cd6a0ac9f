"""Arrays between two processes: an `echo` through byzflow, and through other libraries."""
