"""`RankWatch`, which names a rank that computes wrong and leaves the training unchanged."""
