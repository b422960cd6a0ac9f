"""The commands of the standalone runtime, and its parts of the commands that both halves share."""
