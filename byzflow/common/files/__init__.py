"""Files that byzflow reads and writes: their format numbers, atomic output, and users' text files."""
