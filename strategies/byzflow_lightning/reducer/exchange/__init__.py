"""The three exchanges of gradients: overlapped with the backward pass, deferred to its end, and within FSDP."""
