"""Names and configuration files of ByzFL, ByzPy and Red, for programs that were written for them."""
