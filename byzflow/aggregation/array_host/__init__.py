"""The host that decodes tensors, arrays and state dicts for `RobustServer` and for peers."""
