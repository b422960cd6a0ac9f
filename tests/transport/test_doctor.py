"""`byzflow doctor --connect` reports the cause and the remedy of each kind of connection failure."""

import asyncio
import datetime
import re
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
from tests.transport.certificates import make_backdated_keys

KeyFolders = dict[str, Path]


def run_doctor_connection_check(url: str | None, client_keys: Path | None, **server: Any) -> doctor.Check:
    """What doctor finds, while a server runs; `url` is of its own if None."""

    async def main() -> doctor.Check:
        async with ActorServer("tcp://127.0.0.1:0", **server) as running:
            return await asyncio.to_thread(
                doctor.check_connection, url or running.url, None if client_keys is None else str(client_keys)
            )

    return asyncio.run(main())


def establish_mutual_trust(server: Keys, client: Keys) -> tuple[Path, Path]:
    server.trust("client", client.certificate)
    client.trust("server", server.certificate)
    return server.folder, client.folder


@pytest.mark.slow
def test_a_working_connection_is_ok(key_folders: KeyFolders) -> None:
    check = run_doctor_connection_check(None, key_folders["one"], keys=key_folders["server"])
    assert check.state == "ok", check
    assert "answers in" in check.detail


@pytest.mark.slow
def test_no_server_listens() -> None:
    check = run_doctor_connection_check("tcp://127.0.0.1:1", None)
    assert check.state == "broken"
    assert "cannot be reached" in check.detail
    assert "`byzflow actor-server` running" in check.detail


def test_the_other_side_has_an_untrusted_certificate(key_folders: KeyFolders, tmp_path: Path) -> None:
    client_keys = Keys.new("here", tmp_path / "here")
    client_keys.trust("server", key_folders["two"] / "own.crt")
    check = run_doctor_connection_check(None, client_keys.folder, keys=key_folders["server"])
    assert check.state == "broken"
    assert "untrusted certificate" in check.detail
    assert "byzflow keys trust" in check.detail


def test_the_other_side_does_not_trust_this_one(key_folders: KeyFolders, tmp_path: Path) -> None:
    client_keys = Keys.new("here", tmp_path / "here")
    client_keys.trust("server", key_folders["server"] / "own.crt")
    check = run_doctor_connection_check(None, client_keys.folder, keys=key_folders["server"])
    assert check.state == "broken"
    assert re.search(r"not trust this side.*keys trust", check.detail)


def test_only_one_side_has_keys(key_folders: KeyFolders) -> None:
    check = run_doctor_connection_check(None, key_folders["one"])
    assert check.state == "broken"
    assert "does not speak TLS 1.3" in check.detail
    assert "was it started without --keys?" in check.detail
    check = run_doctor_connection_check(None, None, keys=key_folders["server"])
    assert check.state == "broken"
    assert "one side runs without keys" in check.detail


def test_versions_differ(monkeypatch: pytest.MonkeyPatch) -> None:
    accept_handshake = handshake.accept_handshake

    async def accept_with_other_version(link: Any, purpose: str, limits: Any) -> Any:
        recv = link.recv

        async def receive_with_other_version() -> Frame:
            frame = await recv()
            return replace(frame, body=["0.99.0", *frame.body[1:]])

        link.recv = receive_with_other_version
        return await accept_handshake(link, purpose, limits)

    monkeypatch.setattr(handshake, "accept_handshake", accept_with_other_version)
    check = run_doctor_connection_check(None, None)
    assert check.state == "broken"
    assert "versions differ: got protocol 0.99.0" in check.detail
    assert "same byzflow" in check.detail


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "words"), [(3600.0, "3600 s ahead"), (-120.0, "120 s behind"), (30.0, "")])
def test_clocks_differ(seconds: float, words: str, monkeypatch: pytest.MonkeyPatch) -> None:
    accept_handshake = handshake.accept_handshake

    async def accept_with_clock_skew(link: Any, purpose: str, limits: Any) -> Any:
        send = link.send

        async def send_with_clock_skew(frame: Frame) -> None:
            link.send = send
            await send(replace(frame, body=[frame.body[0], frame.body[1] + seconds, *frame.body[2:]]))

        link.send = send_with_clock_skew
        return await accept_handshake(link, purpose, limits)

    monkeypatch.setattr(handshake, "accept_handshake", accept_with_clock_skew)
    check = run_doctor_connection_check(None, None)
    assert check.state == ("broken" if words else "ok"), check
    assert words in check.detail
    assert ("NTP" in check.detail) == bool(words)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("owner", "days", "pattern"),
    [
        ("server", 20 * 365, "has expired.*byzflow keys new"),
        ("client", 20 * 365, "refused.*client has expired.*keys new"),
        ("server", -2, "not yet valid.*clock"),
        ("client", -2, "refused.*client.*not yet valid.*clock"),
    ],
)
def test_a_certificate_that_is_not_valid_now(
    owner: str, days: int, pattern: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key_factories: dict[bool, Callable[[Path], Keys]] = {
        True: lambda folder: make_backdated_keys(monkeypatch, folder, days),
        False: lambda folder: Keys.new(folder.name, folder),
    }
    server, client = establish_mutual_trust(
        *(key_factories[name == owner](tmp_path / name) for name in ("server", "client"))
    )
    check = run_doctor_connection_check(None, client, keys=server)
    assert check.state == "broken"
    assert re.search(pattern, check.detail)


def test_a_certificate_signed_by_a_trusted_key_is_not_trusted(key_folders: KeyFolders, tmp_path: Path) -> None:
    """Trust is in the certificate itself: a trusted peer cannot let others in."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    trusted = Keys.open_folder(key_folders["one"])
    secret = serialization.load_pem_private_key(trusted.key.read_bytes(), None)
    issuer = x509.load_pem_x509_certificate(trusted.certificate.read_bytes())
    guest = Keys.new("guest", tmp_path / "guest")
    guest_key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.datetime.now(datetime.UTC)
    signed = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "guest")]))
        .issuer_name(issuer.subject)
        .public_key(guest_key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(hours=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .sign(secret, hashes.SHA256())  # type: ignore[arg-type]
    )
    pem = serialization.Encoding.PEM
    guest.certificate.write_bytes(signed.public_bytes(pem))
    guest.key.write_bytes(guest_key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))
    guest.trust("server", key_folders["server"] / "own.crt")

    async def main() -> None:
        async with ActorServer("tcp://127.0.0.1:0", keys=key_folders["server"]) as server:
            check = await asyncio.to_thread(doctor.check_connection, server.url, str(guest.folder))
            assert check.state == "broken"
            assert "not trust this side" in check.detail
            assert server.refused == {"unknown": {"certificate not trusted": 1}}

    asyncio.run(main())
