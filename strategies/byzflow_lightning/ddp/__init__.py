"""The callback and the strategies that protect a Trainer's gradients, metrics and learning rates from bad ranks."""
