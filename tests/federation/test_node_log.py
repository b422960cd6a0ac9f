"""The lines of `byzflow node` have the usual levels."""

from byzflow.cli.runtime.node import open_node_log


def test_levels_have_their_usual_names(capsys):
    with open_node_log("3", err=False) as log:
        log.info("connected")
        log.warning("late")
        log.error("stopped")
    lines = [line.split(" ", 1)[1] for line in capsys.readouterr().out.splitlines()]
    assert lines == ["info [3] connected", "warning [3] late", "error [3] stopped"]


def test_only_a_table_keeps_its_spaces(capsys):
    with open_node_log("3", err=False) as log:
        log.info("age   +1\n\x1b", extra={"is_table": True})
        log.info("age   +1\n\x1b")
    assert [line.partition("] ")[2] for line in capsys.readouterr().out.splitlines()] == ["age   +1 ?", "age +1 ?"]
