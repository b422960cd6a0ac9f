"""Which nodes a rollback excludes, and how far it goes back."""

import shlex

import pytest

from byzflow.common.text.terminal import quote_argument
from byzflow.verdicts.rounds import FLOWER, Round
from byzflow.verdicts.suspect_history import SuspectHistory
from byzflow.verdicts.verdict import judge_rounds


def make_rounds_from_letters(*nodes, first=1):
    """Each node has one letter for each round: calm ".", unusual "u", suspect "S", or absent " "."""
    rounds = []
    for number, letters in enumerate(zip(*nodes, strict=True), first):
        states = {f"node {node}": letter for node, letter in enumerate(letters) if letter != " "}
        suspects, unusual = ({name: "far" for name in states if states[name] == kind} for kind in "Su")
        rounds.append(Round(number, list(states), suspects=suspects, unusual=unusual, server=FLOWER, kept_folder="run"))
    return rounds


@pytest.mark.parametrize(
    ("letters", "first", "clean_round"),
    [
        ("..........uuS", 1, 7),
        ("..........uu..uS", 1, 5),  # slow evidence
        (".u........uuS", 1, 7),
        (". . . . . u S", 1, 4),  # sampled
        ("......   .uS", 1, 4),
        ("         .uS", 1, 9),  # it joined late
        (".....uS...uS", 1, 2),  # a relapse
        ("..S", 1, 0),
        ("..S", 20, None),
    ],
)
def test_the_clean_round_lies_before_the_first_evidence_also_across_checkpoints(letters, first, clean_round):
    history = SuspectHistory()
    for round in make_rounds_from_letters(letters, first=first):
        history.add_round(round)
        history = SuspectHistory.from_json(history.to_json())
    assert history.select_current()["0"].clean_round == clean_round


def test_a_cleared_node_stays_and_one_that_left_is_not_cleared():
    advice = judge_rounds(make_rounds_from_letters("..SS..........", "........uS    ", "...........uSS")).training[
        "recovery"
    ]
    assert "--round 5`" in advice
    assert advice.endswith("exclude_nodes=[1, 2] (last clean round: 5 for node 1, 8 for node 2) (cleared: node 0)")
    assert "exclude_nodes" not in str(judge_rounds(make_rounds_from_letters("..SS..")))


@pytest.mark.parametrize("text", ["run", "my run", "it's", "$HOME", "a`b", 'a"b', "a\\", r"C:\my runs\1"])
def test_a_quoted_argument_survives_both_kinds_of_shell(text, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("sys.platform", "linux")
        assert shlex.split(quote_argument(text)) == [text]
        assert not quote_argument(text).startswith('"$')
        patch.setattr("sys.platform", "win32")
        assert quote_argument(text) in (text, f'"{text}"')
