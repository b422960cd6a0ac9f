"""Who takes part: members, sizes, and whether they are enough for f."""
