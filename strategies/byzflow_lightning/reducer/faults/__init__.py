"""Evidence against a faulty rank, and its report in the log and in a file."""
