"""The state of a log is a snapshot."""

from byzflow.verdicts.round_log import LoggedFindings


def test_later_findings_change_neither_a_saved_nor_a_loaded_state():
    first, second = LoggedFindings(), LoggedFindings()
    state = first.state_dict()
    second.load_state_dict(state)
    first._failures.add("first")
    second._failures.add("second")
    assert state["failures"] == set()
