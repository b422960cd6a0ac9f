"""Agreement of the ranks on a model's buffers and running statistics, and SyncBatchNorm."""

from byzflow.common.deprecation import keep_old_names

keep_old_names(__name__)
