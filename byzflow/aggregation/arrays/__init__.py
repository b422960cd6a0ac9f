"""The arrays of a model: which are weights, buffers or layers, and which numbers all senders share."""
