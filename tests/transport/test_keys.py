"""Keys of many machines: equal names, one command for all, and certificates whose time is over or has not come."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from byzflow.cli import group
from byzflow.errors import ActorError
from byzflow.transport.hub import Hub
from byzflow.transport.keys import Keys
from tests.transport.certificates import expired
from tests.transport.hub_links import HERE, Seen, until

Certificate = Callable[[str], str]


@pytest.fixture
def certificate(tmp_path: Path) -> Certificate:
    """Makes the key of a machine, always as `worker`, and copies its certificate to a file of its own name."""

    def made(machine: str) -> str:
        Keys.new("worker", tmp_path / machine)
        copy = tmp_path / f"{machine}.crt"
        copy.write_bytes((tmp_path / machine / "own.crt").read_bytes())
        return str(copy)

    return made


def trust(*arguments: str | Path) -> Result:
    """`byzflow keys trust ARGUMENTS`, in this process."""
    return CliRunner().invoke(group, ["keys", "trust", *map(str, arguments)])


def test_machines_whose_keys_have_the_same_name_know_each_other(certificate: Certificate, tmp_path: Path) -> None:
    machines = ("server", "a", "b", "c")
    files = [certificate(name) for name in machines]
    for name in machines:  # one command on each machine
        done = trust(*files, "--dir", tmp_path / name)
        assert done.exit_code == 0, done.output
    certificate("stranger")
    assert trust(files[0], "--dir", tmp_path / "stranger").exit_code == 0
    certificate("impostor")
    assert trust(*files, "--dir", tmp_path / "impostor").exit_code == 0

    async def main() -> None:
        seen = Seen()
        async with Hub(HERE, seen, keys=tmp_path / "server") as server:
            for name in machines[1:]:
                async with Hub(keys=tmp_path / name) as hub:
                    assert (await hub.dial(server.url, name)).peer == "server"
                    await until(lambda name=name: name in seen.links)
                    assert seen.links[name].peer == name
            async with Hub(keys=tmp_path / "stranger") as hub:
                with pytest.raises(ActorError, match="may not trust this side's key"):
                    await hub.dial(server.url)
        async with Hub(HERE, seen, keys=tmp_path / "impostor") as server, Hub(keys=tmp_path / "a") as hub:
            with pytest.raises(ActorError, match="untrusted certificate"):
                await hub.dial(server.url)
        assert len(seen.links) == 3

    asyncio.run(main())


def test_trusting_many_is_all_or_nothing(certificate: Certificate, tmp_path: Path) -> None:
    keys = Keys.new("here", tmp_path / "here")
    one, two = certificate("one"), certificate("two")
    torn = tmp_path / "torn.crt"
    torn.write_text("-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n")
    (tmp_path / "other").mkdir()
    again, same = tmp_path / "again.crt", tmp_path / "other" / "one.crt"
    again.write_bytes(Path(one).read_bytes())
    same.write_bytes(Path(two).read_bytes())
    for files, words in (
        ((one, torn), "torn.crt is not a valid certificate"),
        ((one, tmp_path / "three.crt"), "three.crt cannot be read"),
        ((one, again), "again.crt is trusted already, as one"),
        ((one, same), "have the same name: rename one after its host"),
        ((one, keys.certificate), "write `byzflow keys trust NAME"),
    ):
        done = trust(*files, "--dir", keys.folder)
        assert (done.exit_code, done.stderr.count("\n")) == (2, 1), done.output
        assert words in done.stderr
        assert not keys.names()
    assert trust(one, "--dir", keys.folder).exit_code == 0
    assert trust("second", two, "--dir", keys.folder).exit_code == 0
    listed = CliRunner().invoke(group, ["keys", "list", "--json", "--dir", str(keys.folder)])
    assert json.loads(listed.stdout).keys() == {"one", "second"}


def test_an_expired_certificate_evicts_no_peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    server, good, old = (
        Keys.new("server", tmp_path / "server"),
        Keys.new("good", tmp_path / "good"),
        expired(monkeypatch, tmp_path / "old"),
    )
    for each in (good, old):
        each.trust("server", server.certificate)
        server.trust(each.folder.name, each.certificate)

    async def main() -> None:
        async with Hub(HERE, Seen(), keys=server, connections=1) as hub, Hub(keys=good) as one, Hub(keys=old) as other:
            monkeypatch.setattr(hub, "score", lambda peer: float(peer == "old"))
            link = await one.dial(hub.url)
            await until(lambda: "good" in hub.links)
            with pytest.raises(ActorError, match="ended the connection"):
                await other.dial(hub.url)
            assert link.open
            assert hub.refused == {"old": {"too many connections": 1}}

    asyncio.run(main())
