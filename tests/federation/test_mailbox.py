"""A node's mailbox: one message per sender, type and round; bounded, checked, and never in the way of others."""

import asyncio
import math
import re
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
import torch

from byzflow.actors.mailbox import Message
from byzflow.errors import MailboxFull, MessageTimeout, QuorumLost, Stopped
from byzflow.peers.network.local import MAX_QUEUED_PER_SENDER, NodeMailbox
from tests.tiers import weekly_case
from tests.virtual_time import run_in_virtual_time


def make_message(sender: Any, value: Any = 1, round: int | None = 0, type: str = "half") -> Message:
    return Message(type, value, sender, round)


def test_collect_waits_for_live_senders_and_keeps_their_order() -> None:
    async def main() -> None:
        mailbox = NodeMailbox()
        waiting = asyncio.create_task(mailbox.collect("half", 0, ["a", "b", "c"], quorum=1))
        mailbox.deliver(make_message("c", 3))
        await asyncio.sleep(0)
        mailbox.deliver(make_message("a", 1))
        await asyncio.sleep(0)
        assert not waiting.done()
        mailbox.mark_down("b")
        heard = await waiting
        assert list(heard.values.items()) == [("a", 1), ("c", 3)]
        assert heard.missing == ("b",)

    run_in_virtual_time(main())


def test_other_types_and_rounds_stay_in_their_place() -> None:
    async def main() -> None:
        mailbox = NodeMailbox()
        for message in (make_message("a", "later", 1), make_message("a", "other", 0, "step"), make_message("a", "now")):
            assert mailbox.deliver(message)
        assert (await mailbox.collect("half", 0, ["a"], 1)).values == {"a": "now"}
        assert (await mailbox.collect("step", 0, ["a"], 1)).values == {"a": "other"}
        mailbox.begin_round(1)
        assert (await mailbox.collect("half", 1, ["a"], 1)).values == {"a": "later"}

    run_in_virtual_time(main())


def test_the_deadline_ends_the_wait_only_with_the_quorum() -> None:
    async def main() -> None:
        mailbox = NodeMailbox()
        mailbox.deliver(make_message("a"))
        heard = await mailbox.collect("half", 0, ["a", "b"], quorum=1, deadline=0.01)
        assert heard.missing == ("b",)
        mailbox.deliver(make_message("a"))
        with pytest.raises(QuorumLost, match=r"1 of 2 .*'half'.*round 0 .* 2 .*missing: b"):
            await mailbox.collect("half", 0, ["a", "b"], quorum=2, deadline=0.01, patience=0.05)

    run_in_virtual_time(main())


def test_waiting_for_a_new_worker_costs_no_patience() -> None:
    async def main() -> None:
        mailbox, other = NodeMailbox(), NodeMailbox()
        mailbox.mark_replacing("b")
        waiting = asyncio.create_task(mailbox.collect("half", 0, ["a", "b"], quorum=2, patience=0.05))
        for _ in range(3):  # each is as long as the patience
            with pytest.raises(QuorumLost):
                await other.collect("half", 0, ["a", "b"], quorum=2, patience=0.05)
        assert not waiting.done()
        mailbox.mark_replacing("b", over=True)
        with pytest.raises(QuorumLost, match="missing: a, b"):
            await waiting

    run_in_virtual_time(main())


def test_a_silent_sender_ends_no_run_that_has_its_quorum() -> None:
    async def main() -> None:
        mailbox = NodeMailbox()
        mailbox.deliver(make_message("a"))
        heard = await mailbox.collect("half", 0, ["a", "b"], quorum=1, deadline=None, patience=0.01)
        assert (heard.missing, heard.silent) == (("b",), ("b",))

    run_in_virtual_time(main())


def test_a_stuck_mailbox_says_for_whom_it_waits(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("byzflow.peers.network.local.FIRST_WAIT_WARNING_S", 0.0)

    async def main() -> None:
        mailbox = NodeMailbox(owner="a")
        waiting = asyncio.create_task(mailbox.collect("half", 3, ["b", "c"], quorum=2))
        await asyncio.sleep(0)
        mailbox.deliver(make_message("c", round=3))
        mailbox.begin_round(3)
        assert repr(mailbox) == "<mailbox of node a: waits for 'half' of round 3 from b, c>"
        mailbox.deliver(make_message("c", round=3))
        await asyncio.sleep(0)
        mailbox.deliver(make_message("b", round=3))
        await waiting
        assert repr(mailbox) == "<mailbox of node a: waits for nobody>"

    run_in_virtual_time(main())
    assert re.search(r"waits.*'half'.*round 3 .*b, c", caplog.text)


def test_a_sender_of_none_is_not_waited_for() -> None:
    async def main() -> None:
        mailbox = NodeMailbox()
        mailbox.deliver(make_message("a", None))
        mailbox.deliver(make_message("b"))
        heard = await mailbox.collect("half", 0, ["a", "b"], quorum=2)
        assert heard.values == {"b": 1}
        assert heard.missing == ("a",)

    run_in_virtual_time(main())


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        (make_message("stranger"), "not a neighbour"),
        (make_message("a", round=2), "late: its round is over"),
        (make_message("a", round=6), "too far ahead"),
        (make_message("b", round=3), "sent twice"),
    ],
)
def test_refusals_are_counted_against_their_sender(message: Message, reason: str) -> None:
    async def main() -> None:
        mailbox = NodeMailbox(lambda message: message.sender != "stranger", ahead=2)
        mailbox.begin_round(3)
        assert mailbox.deliver(make_message("b", round=3))
        assert not mailbox.deliver(message)
        assert mailbox.refused == {message.sender: {reason: 1}}

    run_in_virtual_time(main())


@pytest.mark.medium
def test_a_flood_costs_its_author_alone_and_bounded_memory() -> None:
    async def main() -> None:
        mailbox = NodeMailbox()
        for number in range(10_000):
            mailbox.deliver(make_message("flood", number, None, f"t{number % 7}"))
            mailbox.deliver(make_message("flood", number, number % 50, f"t{number}"))
        assert mailbox.deliver(make_message("honest", "loose", None, "news"))
        assert mailbox.deliver(make_message("honest"))
        stored_count = len(mailbox) + sum(map(len, mailbox._rounds.values()))
        assert stored_count <= MAX_QUEUED_PER_SENDER + 3 * 32 + 2
        assert sum(mailbox.refused["flood"].values()) >= 19_000
        assert (await mailbox.take("news")).value == "loose"
        assert (await mailbox.collect("half", 0, ["honest"], 1)).values == {"honest": 1}

    run_in_virtual_time(main())


def test_large_messages_of_one_sender_are_bounded_by_their_bytes() -> None:
    async def main() -> None:
        mailbox = NodeMailbox(room=10_000)
        large = torch.zeros(1000)  # 4000 bytes, and a little for the rest
        assert [mailbox.deliver(make_message("a", large, None)) for _ in range(5)] == [True, True, True, False, False]
        assert mailbox.deliver(make_message("b", [large, {"x": large}], None))
        assert mailbox.refused == {"a": {"too many messages": 2}}
        with pytest.raises(MailboxFull, match=r"messages of a .*10000.*0\.01 s"):
            await mailbox.until_room("a", 0.01)
        waiting = asyncio.create_task(mailbox.until_room("a", 5))
        assert (await mailbox.take()).sender == "a"
        await waiting
        assert mailbox.deliver(make_message("a", large, None))

    run_in_virtual_time(main())


def test_loose_messages_come_in_order_and_by_type_and_time_out() -> None:
    async def main() -> None:
        mailbox = NodeMailbox()
        for value in ("one", "two"):
            mailbox.deliver(make_message("a", value, None, "news"))
        mailbox.deliver(make_message("a", "other", None, "metrics"))
        assert (await mailbox.take("metrics")).value == "other"
        assert [(await mailbox.take()).value for _ in range(2)] == ["one", "two"]
        with pytest.raises(MessageTimeout, match=r"'news' came within 0\.01 s"):
            await mailbox.take("news", timeout=0.01)

    run_in_virtual_time(main())


def test_a_stop_ends_every_wait() -> None:
    async def main() -> None:
        mailbox = NodeMailbox()
        waits = [asyncio.create_task(mailbox.collect("half", 0, ["a"], 1)), asyncio.create_task(mailbox.take())]
        await asyncio.sleep(0)
        mailbox.stop()
        for wait in waits:
            with pytest.raises(Stopped):
                await wait

    run_in_virtual_time(main())


def simulate_round_waits(
    rounds: int, f: int, times: Callable[[int], dict[str, float]], grace: float | None = None
) -> tuple[float, Counter[str]]:
    """The seconds of these rounds with a deadline of 10 s, and how often each sender was missing.

    `times` gives the second of the round in which each sender speaks; inf for one that does not.
    """

    async def main() -> tuple[float, Counter[str]]:
        loop, mailbox, missing = asyncio.get_running_loop(), NodeMailbox(), Counter[str]()
        for round in range(rounds):
            mailbox.begin_round(round)
            senders = times(round)
            for sender, seconds in senders.items():
                if seconds < math.inf:
                    loop.call_later(seconds, mailbox.deliver, make_message(sender, round=round))
            heard = await mailbox.collect("half", round, [*senders], len(senders) - f, 10.0, 60.0, f, grace)
            missing.update(map(str, heard.missing))
        return loop.time(), missing

    return run_in_virtual_time(main())


HONEST_SEND_TIMES_S = {"a": 0.9, "b": 0.95, "c": 1.0, "d": 1.0}


@pytest.mark.medium
@pytest.mark.parametrize("f", [weekly_case(1), 2])
@pytest.mark.parametrize("late", [15.0, math.inf])
def test_senders_that_miss_each_deadline_make_rounds_ten_percent_longer_at_most(f: int, late: float) -> None:
    seconds, missing = simulate_round_waits(1000, f, lambda _: HONEST_SEND_TIMES_S | dict.fromkeys("xy"[:f], late))
    assert 1000 < seconds < 1.1 * 1000 + 20 * f
    assert not missing.keys() & HONEST_SEND_TIMES_S.keys()


@pytest.mark.parametrize(("grace", "seconds", "misses"), [(None, 9.0, 0), (8.5, 9.0, 0), (0.5, 1.5, 30)])
def test_a_sender_within_the_deadline_counts_unless_grace_ends_the_round(grace, seconds, misses) -> None:
    total, missing = simulate_round_waits(30, 1, lambda _: HONEST_SEND_TIMES_S | {"slow": 9.0}, grace)
    assert (total, missing["slow"]) == (pytest.approx(30 * seconds), misses)


def test_fast_attackers_do_not_exclude_an_honest_sender_that_is_slow_once() -> None:
    """A quorum of fast liars and half of the honest ones is there early, and the rest are waited for."""
    liars = {"x": 0.0, "y": 0.0}
    _, missing = simulate_round_waits(
        60, 2, lambda round: liars | HONEST_SEND_TIMES_S | {"d": 9.0 if round == 30 else 1.0}
    )
    assert not missing


def test_a_slow_sender_that_misses_one_deadline_is_waited_for_once_it_has_answered() -> None:
    _, missing = simulate_round_waits(30, 1, lambda round: HONEST_SEND_TIMES_S | {"slow": 12.5 if round == 5 else 3.0})
    assert missing["slow"] == 3  # its round, and the two before its late answer


def test_a_repeatedly_late_sender_counts_when_it_is_in_time() -> None:
    _, missing = simulate_round_waits(60, 1, lambda round: HONEST_SEND_TIMES_S | {"late": 19.0 if round < 50 else 0.5})
    assert missing["late"] == 50


def test_without_a_deadline_all_active_senders_are_waited_for() -> None:
    async def main() -> int:
        loop, mailbox, heard = asyncio.get_running_loop(), NodeMailbox(), 0
        for round in range(50):
            mailbox.begin_round(round)
            mailbox.deliver(make_message("a", round=round))
            loop.call_later(30, mailbox.deliver, make_message("b", round=round))
            heard += len((await mailbox.collect("half", round, ["a", "b"], 1, None, 60.0)).values)
        return heard

    assert run_in_virtual_time(main()) == 100
