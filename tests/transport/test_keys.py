"""`byzflow keys trust`: keys with equal names, many certificates at once, and expired certificates."""

import asyncio
import json
import re
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from byzflow.cli import group
from byzflow.errors import ActorError
from byzflow.transport.hub import Hub
from byzflow.transport.keys import Keys
from tests.transport.certificates import make_backdated_keys
from tests.transport.hub_links import LOOPBACK_URL, LinkRecorder, wait_until

CertificateFactory = Callable[[str], str]


@pytest.fixture
def certificate_factory(tmp_path: Path) -> CertificateFactory:
    """Makes the key of a machine, always as `worker`, and copies its certificate to a file of its own name."""

    def make_certificate_file(machine: str) -> str:
        Keys.new("worker", tmp_path / machine)
        copy = tmp_path / f"{machine}.crt"
        copy.write_bytes((tmp_path / machine / "own.crt").read_bytes())
        return str(copy)

    return make_certificate_file


def invoke_keys_trust(*arguments: str | Path) -> Result:
    """`byzflow keys trust ARGUMENTS`, in this process."""
    return CliRunner().invoke(group, ["keys", "trust", *map(str, arguments)])


@pytest.mark.medium
def test_machines_whose_keys_have_the_same_name_know_each_other(
    certificate_factory: CertificateFactory, tmp_path: Path
) -> None:
    machines = ("server", "a", "b", "c")
    files = [certificate_factory(name) for name in machines]
    for name in machines:  # one command on each machine
        result = invoke_keys_trust(*files, "--dir", tmp_path / name)
        assert result.exit_code == 0, result.output
    certificate_factory("stranger")
    assert invoke_keys_trust(files[0], "--dir", tmp_path / "stranger").exit_code == 0
    certificate_factory("impostor")
    assert invoke_keys_trust(*files, "--dir", tmp_path / "impostor").exit_code == 0

    async def main() -> None:
        recorder = LinkRecorder()
        async with Hub(LOOPBACK_URL, recorder, keys=tmp_path / "server") as server:
            for name in machines[1:]:
                async with Hub(keys=tmp_path / name) as hub:
                    assert (await hub.dial(server.url, name)).peer == "server"
                    await wait_until(lambda name=name: name in recorder.links)
                    assert recorder.links[name].peer == name
            async with Hub(keys=tmp_path / "stranger") as hub:
                with pytest.raises(ActorError, match="not trust this side"):
                    await hub.dial(server.url)
        async with Hub(LOOPBACK_URL, recorder, keys=tmp_path / "impostor") as server, Hub(keys=tmp_path / "a") as hub:
            with pytest.raises(ActorError, match="untrusted certificate"):
                await hub.dial(server.url)
        assert len(recorder.links) == 3

    asyncio.run(main())


def test_trusting_many_is_all_or_nothing(certificate_factory: CertificateFactory, tmp_path: Path) -> None:
    keys = Keys.new("here", tmp_path / "here")
    first_file, second_file = certificate_factory("one"), certificate_factory("two")
    torn = tmp_path / "torn.crt"
    torn.write_text("-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n")
    (tmp_path / "other").mkdir()
    duplicate, same_name_file = tmp_path / "again.crt", tmp_path / "other" / "one.crt"
    duplicate.write_bytes(Path(first_file).read_bytes())
    same_name_file.write_bytes(Path(second_file).read_bytes())
    for files, pattern in (
        ((first_file, torn), "torn.crt.*not a valid"),
        ((first_file, tmp_path / "three.crt"), "three.crt cannot be read"),
        ((first_file, duplicate), "again.crt.*trusted already, as one"),
        ((first_file, same_name_file), "same name"),
        ((first_file, keys.certificate), "write `byzflow keys trust NAME"),
    ):
        result = invoke_keys_trust(*files, "--dir", keys.folder)
        assert (result.exit_code, result.stderr.count("\n")) == (2, 1), result.output
        assert re.search(pattern, result.stderr)
        assert not keys.names()
    assert invoke_keys_trust(first_file, "--dir", keys.folder).exit_code == 0
    assert invoke_keys_trust("second", second_file, "--dir", keys.folder).exit_code == 0
    listed = CliRunner().invoke(group, ["keys", "list", "--json", "--dir", str(keys.folder)])
    assert json.loads(listed.stdout).keys() == {"one", "second"}


def test_an_expired_certificate_evicts_no_peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    server, good, old = (
        Keys.new("server", tmp_path / "server"),
        Keys.new("good", tmp_path / "good"),
        make_backdated_keys(monkeypatch, tmp_path / "old"),
    )
    for peer_keys in (good, old):
        peer_keys.trust("server", server.certificate)
        server.trust(peer_keys.folder.name, peer_keys.certificate)

    async def main() -> None:
        async with (
            Hub(LOOPBACK_URL, LinkRecorder(), keys=server, connections=1) as hub,
            Hub(keys=good) as valid_peer,
            Hub(keys=old) as expired_peer,
        ):
            monkeypatch.setattr(hub, "score", lambda peer: float(peer == "old"))
            link = await valid_peer.dial(hub.url)
            await wait_until(lambda: "good" in hub.links)
            with pytest.raises(ActorError, match="ended the connection"):
                await expired_peer.dial(hub.url)
            assert link.open
            assert hub.refused == {"old": {"too many connections": 1}}

    asyncio.run(main())
