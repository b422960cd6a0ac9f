"""`byzflow doctor --connect`: each way in which a connection does not come about has its own words and next step."""

from __future__ import annotations

import asyncio
import datetime
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from byzflow.actors.tcp import ActorServer
from byzflow.cli import doctor
from byzflow.transport import handshake
from byzflow.transport.keys import Keys
from byzflow.transport.link import Frame
from tests.transport.certificates import expired

Folders = dict[str, Path]


def looked(url: str | None, own: Path | None, **server: Any) -> doctor.Check:
    """What doctor finds, while a server runs; `url` is of its own if None."""

    async def main() -> doctor.Check:
        async with ActorServer("tcp://127.0.0.1:0", **server) as running:
            return await asyncio.to_thread(
                doctor.check_connection, url or running.url, None if own is None else str(own)
            )

    return asyncio.run(main())


def two(server: Keys, client: Keys) -> tuple[Path, Path]:
    server.trust("client", client.certificate)
    client.trust("server", server.certificate)
    return server.folder, client.folder


@pytest.mark.slow
def test_a_working_connection_is_ok(folders: Folders) -> None:
    found = looked(None, folders["one"], keys=folders["server"])
    assert found.state == "ok", found
    assert "answers in" in found.detail


@pytest.mark.slow
def test_no_server_listens() -> None:
    found = looked("tcp://127.0.0.1:1", None)
    assert found.state == "broken"
    assert "cannot be reached" in found.detail
    assert "is `byzflow actor-server` running there, and the port open?" in found.detail


def test_the_other_side_has_an_untrusted_certificate(folders: Folders, tmp_path: Path) -> None:
    here = Keys.new("here", tmp_path / "here")
    here.trust("server", folders["two"] / "own.crt")
    found = looked(None, here.folder, keys=folders["server"])
    assert found.state == "broken"
    assert "untrusted certificate" in found.detail
    assert "in trusted/ here? (byzflow keys trust)" in found.detail


def test_the_other_side_does_not_trust_this_one(folders: Folders, tmp_path: Path) -> None:
    here = Keys.new("here", tmp_path / "here")
    here.trust("server", folders["server"] / "own.crt")
    found = looked(None, here.folder, keys=folders["server"])
    assert found.state == "broken"
    assert "may not trust this side's key (byzflow keys trust NAME own.crt, there)" in found.detail


def test_only_one_side_has_keys(folders: Folders) -> None:
    found = looked(None, folders["one"])
    assert found.state == "broken"
    assert "does not speak TLS 1.3" in found.detail
    assert "was it started without --keys?" in found.detail
    found = looked(None, None, keys=folders["server"])
    assert found.state == "broken"
    assert "one side runs without keys" in found.detail


def test_versions_differ(monkeypatch: pytest.MonkeyPatch) -> None:
    real = handshake.accept_handshake

    async def older(link: Any, purpose: str, limits: Any) -> Any:
        recv = link.recv

        async def changed() -> Frame:
            frame = await recv()
            return replace(frame, body=["0.99.0", *frame.body[1:]])

        link.recv = changed
        return await real(link, purpose, limits)

    monkeypatch.setattr(handshake, "accept_handshake", older)
    found = looked(None, None)
    assert found.state == "broken"
    assert "versions differ: got protocol 0.99.0" in found.detail
    assert "install the same byzflow on both sides" in found.detail


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "words"), [(3600.0, "3600 s ahead"), (-120.0, "120 s behind"), (30.0, "")])
def test_clocks_differ(seconds: float, words: str, monkeypatch: pytest.MonkeyPatch) -> None:
    real = handshake.accept_handshake

    async def elsewhen(link: Any, purpose: str, limits: Any) -> Any:
        send = link.send

        async def changed(frame: Frame) -> None:
            link.send = send
            await send(replace(frame, body=[frame.body[0], frame.body[1] + seconds, *frame.body[2:]]))

        link.send = changed
        return await real(link, purpose, limits)

    monkeypatch.setattr(handshake, "accept_handshake", elsewhen)
    found = looked(None, None)
    assert found.state == ("broken" if words else "ok"), found
    assert words in found.detail
    assert ("NTP" in found.detail) == bool(words)


@pytest.mark.parametrize(
    ("whose", "days", "words"),
    [
        ("server", 20 * 365, "has expired: make a new one (byzflow keys new, in a new folder), and have it trusted"),
        ("client", 20 * 365, "refused: the certificate of client has expired: make a new one (byzflow keys new"),
        ("server", -2, "is not yet valid: check the clock on both machines"),
        ("client", -2, "refused: the certificate of client is not yet valid: check the clock on both machines"),
    ],
)
def test_a_certificate_that_is_not_valid_now(
    whose: str, days: int, words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make: dict[bool, Callable[[Path], Keys]] = {
        True: lambda folder: expired(monkeypatch, folder, days),
        False: lambda folder: Keys.new(folder.name, folder),
    }
    server, client = two(*(make[name == whose](tmp_path / name) for name in ("server", "client")))
    found = looked(None, client, keys=server)
    assert found.state == "broken"
    assert words in found.detail


def test_a_certificate_signed_by_a_trusted_key_is_not_trusted(folders: Folders, tmp_path: Path) -> None:
    """Trust is in the certificate itself: a trusted peer cannot let others in."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    trusted = Keys.open_folder(folders["one"])
    secret = serialization.load_pem_private_key(trusted.key.read_bytes(), None)
    issuer = x509.load_pem_x509_certificate(trusted.certificate.read_bytes())
    guest = Keys.new("guest", tmp_path / "guest")
    own = ec.generate_private_key(ec.SECP256R1())
    now = datetime.datetime.now(datetime.UTC)
    signed = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "guest")]))
        .issuer_name(issuer.subject)
        .public_key(own.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(hours=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .sign(secret, hashes.SHA256())  # type: ignore[arg-type]
    )
    pem = serialization.Encoding.PEM
    guest.certificate.write_bytes(signed.public_bytes(pem))
    guest.key.write_bytes(own.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))
    guest.trust("server", folders["server"] / "own.crt")

    async def main() -> None:
        async with ActorServer("tcp://127.0.0.1:0", keys=folders["server"]) as server:
            found = await asyncio.to_thread(doctor.check_connection, server.url, str(guest.folder))
            assert found.state == "broken"
            assert "may not trust this side's key" in found.detail
            assert server.refused == {"unknown": {"certificate not trusted": 1}}

    asyncio.run(main())
