"""Wrappers of a LightningModule's hooks, by which the ranks agree on metrics before callbacks read them."""

from typing import Any

from byzflow_lightning import internals
from byzflow_lightning.ddp.failures.failed_steps import FailureHandler
from byzflow_lightning.ddp.hooks import Method, wrap_method
from byzflow_lightning.ddp.loading.loaders import MissingBatch
from byzflow_lightning.ddp.reports import AuditLogger
from byzflow_lightning.reducer.program_collectives import listen_to_collectives


class SkippedOutput(dict[str, Any]):
    """Lightning's empty output of a skipped step. It is false, but each way to look up "loss" finds a zero."""

    loss: Any = None

    def __missing__(self, key: str) -> Any:
        if key != "loss":
            raise KeyError(f"this rank skipped its step, so the outputs lack {key!r}: check `if outputs` in the hook")
        return self.loss

    def __contains__(self, key: object) -> bool:
        return key == "loss" or super().__contains__(key)

    def get(self, key: str, default: Any = None) -> Any:
        return self[key] if key in self else default


class ModuleHooks:
    """Wraps the hooks until `unwrap_methods(module)`. They agree on nothing until `failures` is set."""

    failures: FailureHandler | None = None

    def __init__(self, module: Any, reducer: Any, audit_logger: AuditLogger) -> None:
        self._module, self._reducer, self._audit_logger = module, reducer, audit_logger
        for name in ("on_train_epoch_end", "on_validation_epoch_end", "on_test_epoch_end"):
            wrap_method(module, name, self._run_epoch_end_hook)
        wrap_method(module, "on_train_batch_end", self._run_batch_end_hook)
        wrap_method(module, internals.BATCH_TRANSFER_HOOK, _run_unless_batch_is_missing)

    def run_optimization(self, run: Method, *args: Any, **kwargs: Any) -> Any:
        """Train on a batch, and return the outputs for `on_train_batch_end`."""
        outputs = run(*args, **kwargs)
        if internals.is_searching_learning_rate(self._module.trainer):
            return outputs  # with empty ones, Lightning's callback would miss a broadcast, and hang the other ranks
        return self._hide_stand_in_loss(outputs)

    def _hide_stand_in_loss(self, outputs: Any) -> Any:
        if self.failures is None or not self.failures.has_stand_in_loss or not outputs:
            return outputs
        skipped = SkippedOutput()
        skipped.loss = outputs["loss"]
        return skipped

    def _run_batch_end_hook(self, hook: Method, *args: Any, **kwargs: Any) -> None:
        if self.failures is not None:
            self.failures.missing_batch = None
        if args:  # the module's hook also runs in a search for the learning rate
            args = self._hide_stand_in_loss(args[0]), *args[1:]
        hook(*args, **kwargs)
        if self.failures is not None:
            self.failures.run.agree_on_metrics(on_step=True)
            self.failures.run.end_step_or_epoch()

    def _run_epoch_end_hook(self, hook: Method) -> None:
        if self.failures is None:
            hook()
            return
        self.failures.run.agree_on_metrics(on_step=False)
        with listen_to_collectives(self.failures.run.pooled.note_collective):
            hook()
        self.failures.run.agree_on_metrics(on_step=False)
        self.failures.run.end_step_or_epoch()
        if self._module.trainer.training:
            self.agree_on_buffers()
            self._audit_logger.log_epoch_summary(self.failures.run.f)

    def agree_on_buffers(self) -> None:
        """Agree on buffers that have changed since the backward pass, before they are evaluated or saved."""
        for buffers in self._reducer.buffer_agreements if self._module.trainer.state.fn == "fit" else ():
            buffers.agree_on_values()


def _run_unless_batch_is_missing(hook: Method, batch: Any, *args: Any, **kwargs: Any) -> Any:
    return batch if isinstance(batch, MissingBatch) else hook(batch, *args, **kwargs)
