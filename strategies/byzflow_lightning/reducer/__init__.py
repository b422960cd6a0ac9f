"""Robust reduction of gradients and buffers over torch.distributed. It needs no Trainer."""
