"""The rounds of `Robust`: what it does before and after each step of training and of evaluation."""

from collections.abc import Iterable
from logging import INFO, getLogger

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from byzflow.checkpoints.run_folder import select_outdated_rounds
from byzflow.common.arrays.name_patterns import select_names
from byzflow.errors import FederationError
from byzflow.registry.auto import describe_choice
from byzflow_flower.audit.names import add_registered_names
from byzflow_flower.audit.round_audit import RoundAudit
from byzflow_flower.robust.log_filter import log_verdict_at_end
from byzflow_flower.robust.nodes.sizes import NodeSizes, mention_unequal_sizes
from byzflow_flower.robust.options import is_default
from byzflow_flower.robust.replies.observation import read_evaluation, read_identities
from byzflow_flower.robust.run import RobustRun
from byzflow_flower.robust.step import RoundOptions, check_state_shapes
from byzflow_flower.robust.waits.waiting import Sampling, check_pool_fits
from byzflow_flower.robust.wrapped import privacy

log = getLogger("flwr").log  # Flower's own logger


class Wrapper(Strategy):
    """Flower's four steps around the wrapped strategy. A subclass of `Robust` may replace each attribute."""

    strategy: Strategy
    examples_cap: float | None
    buffers: str
    buffer_names: tuple[str, ...] | None
    trained: tuple[str, ...]
    _run: RobustRun

    @property
    def audit(self) -> list[RoundAudit]:
        """A `RoundAudit` for each round of training."""
        return self._run.trail.training

    @property
    def evaluate_audit(self) -> list[RoundAudit]:
        """A `RoundAudit` for each round of evaluation."""
        return self._run.trail.evaluation

    @property
    def weighted_by_key(self) -> str:
        """The name of the metric with a client's number of examples."""
        return self._run.wrapped.weighted_by_key

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Return the wrapped strategy's messages, without those to excluded nodes. Replies are compared with them."""
        if self._run.checkpoint is not None and not self._run.has_opened_checkpoint:
            raise FederationError("checkpoint needs Robust as the outermost strategy: call the start of Robust itself")
        model = self._run.aggregator.model
        noise = self._run.aggregator.noise
        if noise is not None:
            noise.check_aggregator(self._run.operator)  # an app may change the clipping norm between rounds
        is_first_round = len(self.audit) == 0
        validators = self._run.aggregator.validators
        if is_first_round:
            privacy.refuse_outer_wrapper(self.strategy)
            self._start_pool(grid, arrays)
        if not self._run.uses_flower_loop:
            self._run.wrapped.warn_of_own_loop()
        if isinstance(grid, Grid):  # the older API has waited already
            sampling = Sampling(self.strategy, "train", "nodes")
            self._run.make_node_check().wait_for_nodes(sampling, lambda: set(grid.get_node_ids()), grid, int)
        if is_first_round and validators is not None:
            validators.wait_for_nodes(grid, is_resumed=server_round > 1)
        names = frozenset(arrays)  # before the strategy attaches arrays of its own
        nodes = self._run.nodes
        nodes.requests = list(self.strategy.configure_train(server_round, arrays, config, grid))
        messages = nodes.select_requests("train", nodes.requests, self._run.trail.unasked)
        if nodes.requests:
            model.record_sent_model(nodes.requests, names, self.trained, self.buffer_names)
            if is_first_round:
                check_state_shapes(self._run.operator, self._run.receiver.share_state(), model.sent)
                select_names("heads", model.sent.arrays, self._run.receiver.heads or ())  # it raises for a typo
                self._run.aggregator.reader.select_named_arrays(model.sent)  # it raises before any training
            nodes.counts_listed = self._run.rule.f == "auto" or self._run.rule.tolerates_fifth
            nodes.record_connected(frozenset(grid.get_node_ids()), self._run.trail.set_aside)
            if nodes.registered_names is not None and (is_first_round or nodes.joined):
                add_registered_names(nodes.registered_names, grid)
            self._choose_round_aggregator(len(nodes.requests))
            self._prepare_sums(is_first_round)
            if is_first_round:
                nodes.warn_of_absent_trusted(self._run.receiver.trusted)
            if isinstance(nodes.sizes, NodeSizes):
                nodes.sizes.check_nodes(nodes.connected, len(nodes.requests), self._run.f, is_resumed=server_round > 1)
            if validators is not None:
                validators.begin_round(self.strategy, server_round, arrays, grid, self._run.trail.unasked)
        return self._run.begin_step("train", messages, grid)

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Aggregate the valid replies into one robust update, and let the wrapped strategy apply it."""
        self._run.nodes.check_replies_were_requested("train", "train", replies)
        if not self._run.nodes.requests:  # no reply counts, and a wrapper for privacy must still close its round
            return self.strategy.aggregate_train(server_round, [])
        is_first = len(self.audit) == 0
        replies = self._run.finish_step("train", replies)
        session = self._run.aggregator
        validator = self._run.reply_validator
        valid, rejected = validator.validate_training(replies, self.weighted_by_key, self._run.operator, self._run.f)
        members = self._run.nodes.connected.difference(self._run.trail.set_aside) or None
        self._run.trail.members = members
        options = RoundOptions(self.examples_cap, self._buffer_rule, is_first)
        result = session.aggregate_replies(server_round, valid, rejected, members, options)
        log_verdict_at_end(self._run.trail)
        audit = self._run.nodes.complete_audit(result.audit, self._run.trail.set_aside)
        if "next_loss" in audit.basis and self._run.wrapped.may_change_step:
            del audit.basis["next_loss"]
        audit.basis.update(self._run.stragglers.summarize())
        self._run.trail.add_claims(audit, *read_identities(replies, self.weighted_by_key))
        self._run.trail.record_training(audit, self._run.f, self._run.nodes.asked["train"])
        weighs_equally = self._run.nodes.sizes is None and self.examples_cap is None
        if is_first and weighs_equally and session.noise is None:  # the noise needs equal weights
            mention_unequal_sizes([reply.examples for reply in valid], self._run.operator, self._run.f)
        has_update = result.has_changes and any(values.any() for values in reversed(result.update.values()))
        has_step = has_update or session.noise is not None
        score_f = self._run.choose_score_f("train")
        arrays, metrics = self._run.wrapped.finish_training(result, options, self._run.receiver, score_f)
        if arrays is None or not has_step:
            self._run.trail.unchanged_rounds += 1  # in a row
        else:
            self._run.trail.unchanged_rounds = 0
        return arrays, MetricRecord({**dict(metrics or {}), **self.audit[-1].totals()})

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Return the wrapped strategy's messages, without those to excluded nodes."""
        if isinstance(grid, Grid):
            Sampling(self.strategy, "evaluate", "nodes").wait_for_nodes(lambda: set(grid.get_node_ids()), grid)
        if self._run.aggregator.validators is not None:  # an app's own loop may have another one than `start`
            self._run.aggregator.validators.config = config
        sampled = list(self.strategy.configure_evaluate(server_round, arrays, config, grid))
        messages = self._run.nodes.select_requests("evaluate", sampled, self._run.trail.unasked)
        return self._run.begin_step("evaluate", messages, grid)

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        """Return the wrapped strategy's metrics, and the trimmed estimate "robust-NAME" of each."""
        self._run.nodes.check_replies_were_requested("evaluate", "evaluate", replies)
        if not self._run.nodes.asked["evaluate"]:
            return self.strategy.aggregate_evaluate(server_round, [])
        replies = self._run.finish_step("evaluate", replies)
        valid, rejected = self._run.reply_validator.validate_evaluation(replies, self.weighted_by_key, self._run.f)
        audit = RoundAudit(server_round, "mean of metrics", {}, tuple(rejected), step="evaluate")
        reports = None
        if self._run.aggregator.needs_audit:
            reports = {reply.node_id: read_evaluation(reply, self.weighted_by_key) for reply in valid}
        self._run.trail.record_evaluation(audit, self._run.nodes.asked["evaluate"], reports)
        names, _ = read_identities([reply.message for reply in valid], self.weighted_by_key)
        self._run.trail.claimed_names.update(names)
        metrics = None
        try:
            if valid:
                score_f = self._run.choose_score_f("evaluate")
                metrics = self._run.wrapped.finish_evaluation(server_round, valid, score_f, self.examples_cap)
        finally:
            self._run.trail.finish_evaluation(metrics)
        return metrics

    def _start_pool(self, grid: Grid, arrays: ArrayRecord) -> None:
        receiver = self._run.receiver
        if receiver.pool is not None:
            check_pool_fits(receiver.pool, grid)
            receiver.pool.start(receiver.operator)
        if isinstance(self._run.aggregator.server_loss, str):  # a wrong name must fail now
            self._run.aggregator.make_loss_calls()(arrays)

    def _prepare_sums(self, is_first_round: bool) -> None:
        """Tell the contributions who the nodes are. Before any training, check and log their size."""
        run = self._run
        sums = run.receiver.sums
        if sums is None:
            return
        model = run.aggregator.model
        client_ids = {node: cid for node, cid in run.trail.client_ids.items() if not cid.isdecimal()}
        sums.identify(run.nodes.connected, client_ids, run.nodes.names)
        sums.ties = model.ties.leaders
        if is_first_round:
            numbers = sum(model.sent.arrays[name].size for name in model.sent.weights if name not in sums.ties)
            clients = len(run.nodes.connected.difference(run.trail.set_aside))
            sums.check_size(numbers, clients, 'name the arrays that clients train, as in trained=("*lora_*",)')
            files = 0 if run.checkpoint is None else 2  # the latest checkpoint, and the one before it
            if run.trail.kept_folder:
                files = run.rounds + 1 - len(select_outdated_rounds(range(run.rounds + 1), run.rounds))
            log(INFO, "configure_train: %s", sums.describe_size(numbers, clients, files))

    @property
    def _buffer_rule(self) -> str:
        """The option `buffers`. If it is not given, the plain mean and "auto" have rules of their own."""
        if is_default(self.buffers):
            if self._run.wrapped.is_plain_mean:
                return "mean"
            if self._run.f:
                return self._run.rule.policy.statistics
        return self.buffers

    def _choose_round_aggregator(self, num_sampled: int) -> None:
        """Set `operator` and `f` for this round. In the first round, also raise if the clients are too few for them."""
        nodes = self._run.nodes
        receiver = self._run.receiver
        rule = self._run.rule
        if rule.tolerates_minority:
            num_sampled = nodes.count_expected(self._run.trail.set_aside)
        elif rule.tolerates_fifth:
            num_sampled = nodes.count_without_dropouts(self._run.trail.set_aside)
        receiver.choose_f(num_sampled, nodes.num_members, self._run.rounds)
        if len(self.audit) == 0:
            if rule.policy.rule:
                log(INFO, "configure_train: %s", describe_choice(receiver.operator))
            elif rule.f == "auto":
                log(INFO, "configure_train: the aggregator is %s", receiver.operator)
            node_check = self._run.make_node_check()
            node_check.check_first_sample(Sampling.of_training(self.strategy))
            node_check.warn_if_flower_may_hang(self._run.wrapped.innermost, receiver.f)
        if rule.tolerates_fifth:  # new members may raise f beyond what a rule such as Krum allows for them
            nodes.max_sampled = max(nodes.max_sampled, receiver.operator.min_senders)
        receiver.log.log_tolerance(
            rule, receiver.f, num_sampled, nodes.num_members, self._run.rounds, "configure_train"
        )
