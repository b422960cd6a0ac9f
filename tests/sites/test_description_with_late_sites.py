"""The agreement on the description, with f wrong sites and an honest site that is late, dead or slow."""

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from byzflow.errors import DataError, QuorumLost, SpecError
from byzflow.learning.description.claims import merge_claims
from byzflow.learning.description.schema import Array, Description, Label
from tests.federation.remote_runs import wait_until
from tests.sites.site_claims import HONEST_CLAIMS, get_column, replace_column
from tests.sites.site_runs import SITES_FOLDER, SiteRun

CLEAN_CSV, NO_FILE, PATIENCE_S = "right.csv", "nowhere.csv", 300
TABLE = HONEST_CLAIMS[0]
IMAGES = Description(label=TABLE.label, array=Array(shape=(3, 32, 32), low=0, high=255, images=True))
TARGET = replace(TABLE, label=Label(name="outcome", centre=5.0, scale=2.0))


def rename_age_column(claim: Description) -> Description:
    return Description.from_json(claim.to_json().replace(b'"age"', b'"years"'))


HONEST_AND_FALSE_CLAIMS = {
    "name of a column": (TABLE, rename_age_column(TABLE)),
    "kind": (TABLE, replace_column(TABLE, "age", kind="word", words=("old",), centre=None, scale=None)),
    "unused": (TABLE, replace_column(TABLE, "age", kind="unused", centre=None, scale=None)),
    "centre": (TABLE, replace_column(TABLE, "age", centre=1e6)),
    "scale": (TABLE, replace_column(TABLE, "age", scale=1e6)),
    "words": (TABLE, replace_column(TABLE, "ward", words=("Z",))),
    "no words": (TABLE, replace_column(TABLE, "ward", words=())),
    "missing values": (replace_column(TABLE, "age", missing=("-1",)), TABLE),
    "classes": (TABLE, replace(TABLE, label=Label(name="outcome", classes=("mild",)))),
    "name of the label": (TABLE, replace(TABLE, label=replace(TABLE.label, name="age"))),
    "task": (TARGET, TABLE),
    "scale of the target": (TARGET, replace(TARGET, label=replace(TARGET.label, scale=1e6))),
    "no samples": (TABLE, Description(label=Label())),
    "table": (IMAGES, TABLE),
    "size of images": (IMAGES, replace(IMAGES, array=replace(IMAGES.array, shape=(3, 1, 1)))),
    "range of pixels": (IMAGES, replace(IMAGES, array=replace(IMAGES.array, high=1e9))),
}


def make_site_run(folder: Path, count: int, *settings: str, f: int = 1, peers: int = 0) -> SiteRun:
    return SiteRun(folder, f"nodes.count={count}", f"aggregation.f={f}", "federation.rounds=2", *settings, peers=peers)


def time_out_after_claims(process: Any, claims: int) -> None:
    """Let the patience of a node end when it has so many claims."""
    wait = process._wait_until

    async def wait_until_claim_count(condition: Any, seconds: float | None) -> bool:
        await wait(lambda: condition() or (seconds == PATIENCE_S and len(process._claims) >= claims), seconds)
        return bool(condition())

    process._wait_until = wait_until_claim_count


def merge_claims_at_timeout(folder: Path, count: int, claims: list[Description | bytes], f: int = 1) -> Description:
    """Return the description of a server that has only these claims when its patience ends."""
    server = make_site_run(folder, count, f=f).process("server", NO_FILE)
    server._claims = {node: claim if isinstance(claim, bytes) else claim.to_json() for node, claim in enumerate(claims)}
    time_out_after_claims(server, len(claims))
    return asyncio.run(server._collect_claims())


def write_table_with_renamed_columns(folder: Path) -> Path:
    (path := folder / "wrong.csv").write_text(
        (SITES_FOLDER / CLEAN_CSV).read_text().replace("age,pulse", "years,beats")
    )
    return path


def list_used_columns(process: Any) -> list[str]:
    return [column.name for column in process.deployment.description.columns if column.width]


@pytest.mark.sweep(quick=5)
@pytest.mark.parametrize("lie", HONEST_AND_FALSE_CLAIMS)
def test_a_lie_decides_nothing_while_an_honest_claim_is_missing(tmp_path: Path, lie: str) -> None:
    honest, wrong = HONEST_AND_FALSE_CLAIMS[lie]
    with pytest.raises(QuorumLost, match=r"^too few nodes.*missing: 2;"):
        merge_claims_at_timeout(tmp_path, 3, [honest, wrong])
    assert merge_claims_at_timeout(tmp_path, 4, [honest, honest, wrong]) == merge_claims([honest] * 3 + [wrong], 1)


@pytest.mark.parametrize(
    "claims", [HONEST_CLAIMS[:2], [IMAGES] * 2, [TARGET] * 2], ids=["table", "images", "regression"]
)
def test_two_sites_that_agree_need_no_third(tmp_path: Path, claims: list[Description]) -> None:
    assert merge_claims_at_timeout(tmp_path, 3, claims) == merge_claims(claims, 1)


def test_a_malformed_claim_and_a_dead_site_do_not_end_the_agreement(tmp_path: Path) -> None:
    assert merge_claims_at_timeout(tmp_path, 4, [*HONEST_CLAIMS[:2], b"{"]) == merge_claims(HONEST_CLAIMS[:2], 1)


def test_a_malformed_claim_is_not_waited_for_like_a_late_one(tmp_path: Path) -> None:
    assert (
        merge_claims_at_timeout(tmp_path, 3, [TABLE, replace_column(TABLE, "age", scale=1e3), b"{"]).shape
        == TABLE.shape
    )


def test_two_wrong_sites_cannot_flatten_a_column_while_two_honest_ones_are_dead(tmp_path: Path) -> None:
    wrong = [rename_age_column(TABLE), replace_column(TABLE, "age", scale=1e6)]
    assert get_column(merge_claims_at_timeout(tmp_path, 7, [*HONEST_CLAIMS, *wrong], f=2), "age").scale < 15


def test_data_without_a_second_class_are_an_error_only_if_no_site_is_missing(tmp_path: Path) -> None:
    claims = [replace(TABLE, label=Label(classes=("well",)))] * 3
    with pytest.raises(DataError, match="only the class"):
        merge_claims_at_timeout(tmp_path, 3, claims)
    with pytest.raises(QuorumLost, match=r"only the class.*missing: 3"):
        merge_claims_at_timeout(tmp_path, 4, claims)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("peers", [0, 3], ids=["star", "peers"])
@pytest.mark.parametrize("fault", ["dead", "slow"])
def test_of_three_sites_the_wrong_one_removes_no_column(tmp_path: Path, peers: int, fault: str) -> None:
    sites = make_site_run(tmp_path, 3, *(["federation.topology=full"] if peers else []), peers=peers)
    files = {0: CLEAN_CSV, 1: write_table_with_renamed_columns(tmp_path)} | ({} if peers else {"server": NO_FILE})
    processes = {node: sites.process(node, file) for node, file in files.items()}
    deciding_node = processes[0 if peers else "server"]
    if fault == "dead":
        time_out_after_claims(deciding_node, 2)

    async def agree_on_description() -> Any:
        tasks = {process: asyncio.create_task(process.make_successor()) for process in processes.values()}
        try:
            await wait_until(lambda: len(deciding_node._claims) == 2)
            if fault == "slow":
                tasks["slow"] = asyncio.create_task(sites.process(2, CLEAN_CSV).make_successor())
            return await tasks[deciding_node]
        finally:
            for task in tasks.values():
                task.cancel()
            await asyncio.gather(*tasks.values(), return_exceptions=True)

    if fault == "slow":
        assert list_used_columns(asyncio.run(agree_on_description())) == ["age", "pulse", "smoker"]
    else:
        with pytest.raises(QuorumLost, match=r"age, beats, pulse, years\); missing: 2;"):
            asyncio.run(agree_on_description())


@pytest.mark.medium
def test_of_four_sites_the_late_one_joins_and_the_wrong_one_removes_no_column(tmp_path: Path) -> None:
    sites = make_site_run(tmp_path, 4)
    processes = {node: sites.process(node, CLEAN_CSV) for node in ("server", 0, 1, 2)}
    processes[2]._own = rename_age_column(processes[2]._own)
    time_out_after_claims(processes["server"], 3)

    async def run_with_late_site() -> list[Any]:
        async with asyncio.timeout(PATIENCE_S):
            nodes = await asyncio.gather(*(process.make_successor() for process in processes.values()))
            assert list_used_columns(nodes[0]) == ["age", "pulse", "smoker"]
            return await asyncio.gather(*(node.run() for node in (*nodes, sites.process(3, CLEAN_CSV))))

    assert len({(outcome.rounds, outcome.digest) for outcome in asyncio.run(run_with_late_site())}) == 1


def write_table_with_text_pulse(folder: Path) -> Path:
    names, *rows = (line.split(",") for line in (SITES_FOLDER / CLEAN_CSV).read_text().split())
    rows = [[age, "high" if int(pulse) > 80 else "low", *rest] for age, pulse, *rest in rows]
    (path := folder / "words.csv").write_text("".join(",".join(row) + "\n" for row in (names, *rows)))
    return path


@pytest.mark.medium
def test_one_vote_on_a_tied_column_ends_neither_a_site_nor_the_server(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Site 0 has numbers, site 1 and the server have words, and site 2 votes for numbers."""
    words = write_table_with_text_pulse(tmp_path)
    outcomes = make_site_run(tmp_path, 3).run({"server": words, 0: CLEAN_CSV, 1: words, 2: CLEAN_CSV})
    assert [outcome.rounds for outcome in outcomes.values()] == [2] * 4
    assert re.search(r"columns pulse .*another kind", caplog.text)


def test_words_among_the_numbers_of_a_written_description_stay_an_error(tmp_path: Path) -> None:
    (file := tmp_path / "data.toml").write_text(
        '[label]\nname = "outcome"\nclasses = ["mild", "severe", "well"]\n'
        + "".join(f'[[columns]]\nname = "{n}"\nkind = "number"\ncentre = 50\nscale = 20\n' for n in ("age", "pulse"))
    )
    with pytest.raises(SpecError, match="pulse"):
        SiteRun(tmp_path, f"data.description={file}").process(0, write_table_with_text_pulse(tmp_path))
