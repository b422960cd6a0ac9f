"""The running of a chain: on one problem, or on a stack of them."""
