"""Measures byzflow beside other libraries, on one machine and in one run.

    operators   `python -m benchmarks.operators`: the run; writes JSON, a table and a plot
    report      `python -m benchmarks.report FILE`: the Markdown tables and the goals, from that JSON; --write puts
                the figures into the pages
    figures     what follows from the samples; goals: how far they meet the goals
    bad_gpu     `python -m benchmarks.bad_gpu`: the cost of an aggregator in loss, with and without a faulty rank
    rare_signals  `python -m benchmarks.rare_signals`: the recall of rare samples in DDP
    federations   `python -m benchmarks.federations --write`: the results of `byzflow benchmark`, for the manual
    large       `python -m benchmarks.large`: the same with large and pretrained models, and with Adam
    rule_cost   `python -m benchmarks.rule_cost`: the time and memory of the advised rule
    verdicts    `python -m benchmarks.verdicts`: the suspects in ordinary runs, with and without faults
    graphs      `python -m benchmarks.graphs`: the price in peace and the worst case of gossip
    ddp_attacks   `python -m benchmarks.ddp_attacks`: attacks that search for harm, against `RobustDDP`
    site_tables   `python -m benchmarks.site_tables`: the model "linear" beside pooled scikit-learn
    site_coefficients  `python -m benchmarks.site_coefficients`: its coefficients beside pooled statsmodels
    small_gpt   a small transformer, its text, and the gradients of simulated ranks
    peak        the most multiply-adds that this processor can do
    workloads   what is measured: rules, shapes, data
    peers       how each other library is called
    ours        how byzflow is called, and its passes one by one
    case        one contestant on one workload, ready to run
    timing      interleaved runs
    memory      peak extra memory of one call
    apart       a function in a fresh process, with a limit on its time and memory
    preload     what all processes import
    flower_matrix every strategy of Flower's with `Robust` around it: `python -m benchmarks.flower_matrix`
    flower_round  `python -m benchmarks.flower_round`: that run, of a Flower server's step alone
    flower_step  a Flower server's step, from the replies to the model
    private_server  `python -m benchmarks.private_server`: accuracy with noise at a Flower server
    machine     what it ran on
    transport   `python -m benchmarks.transport`: arrays between two processes, see benchmarks/results/transport.md
    echo        the two ends of an echo; echo_ours and echo_peers are those that take part
    plot        time by d and by n, with fitted slopes

See benchmarks/results/operators.md.
"""
