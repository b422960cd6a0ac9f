"""The handshake that begins a link.

It tells both sides the other's version, name and purpose, and proves that the connection is no recording.

    dialler    handshake   [version, name, purpose, clock, nonce]
    listener   handshake   [version, clock, the dialler's nonce, nonce]      or   refused   reason
    dialler    ready   the listener's nonce

Each side gets its own fresh nonce back, so an attacker cannot replay either half of a recorded connection.
"""

from __future__ import annotations

import math
import secrets
import ssl
import time
from collections.abc import Sequence

from byzflow.errors import ActorError, legible
from byzflow.transport.keys import EXPIRED, NOT_YET
from byzflow.transport.link import Frame
from byzflow.transport.socket_link import SocketLink
from byzflow.transport.wire import Limits

WIRE = 1  # version of the messages on a link
PROTOCOL = "0.1.0"
"""The first version of byzflow that understands today's peers. Both sides send it, so they can upgrade one by one."""
OPENING, READY = "handshake", "ready"
NONCE = 16  # bytes
SKEW = 60.0  # seconds that two clocks may differ without a warning


async def greet(link: SocketLink, said: str, purpose: str) -> None:
    """Send the handshake as the dialler, and check the answer. Raises ActorError if it is refused, and LinkClosed."""
    nonce, began = secrets.token_bytes(NONCE), time.time()
    await link.send(Frame(OPENING, WIRE, [PROTOCOL, said[:64], purpose, began, nonce]))
    match await link.recv():
        case Frame(kind="handshake", number=1, body=[str(), float(clock), bytes(echo), bytes(theirs)]):
            if not secrets.compare_digest(echo, nonce):
                raise ActorError("answered another connection's handshake: a recording, or something between the two")
            link.skew = _skew(clock, (began + time.time()) / 2)
            await link.send(Frame(READY, WIRE, theirs))
        case Frame(kind="refused", body=str(reason)):
            raise ActorError(f"refused: {legible(reason, 500)}")
        case _:
            raise ActorError("refused: it speaks another wire; install the same byzflow on both sides")


async def welcome(link: SocketLink, purposes: Sequence[str], limits: Limits) -> None:
    """Receive the dialler's handshake as the listener, answer it, and check that it is no recording. Raises ActorError.

    Afterwards the link has the claimed name and the purpose, and takes frames up to `limits`.
    """
    match await link.recv():
        case Frame(kind="handshake", number=1, body=[str(version), str(said), str(asked), float(clock), bytes(nonce)]):
            link.said, link.purpose, link.skew = said[:64], asked[:100], _skew(clock, time.time())
        case Frame(kind="handshake", number=int(number)):
            raise ActorError(f"wire {number} asks, wire {WIRE} answers, or the handshake does not read; {SAME}")
        case _:
            raise ActorError("the first frame must be a handshake")
    if link.lapsed:
        raise ActorError(f"the certificate of {link.peer} {link.lapsed}")
    if not _fits(version):
        raise ActorError(f"versions differ: protocol {legible(version, 20)} asks, protocol {PROTOCOL} answers; {SAME}")
    if asked not in purposes:
        raise ActorError(
            f"this side is here for {purposes[0]!r}, not for {link.purpose!r}: another port, or another run"
        )
    own, link.limits = secrets.token_bytes(NONCE), limits  # the peer's first frames may follow its answer at once
    await link.send(Frame(OPENING, WIRE, [PROTOCOL, time.time(), nonce[:64], own]))
    match await link.recv():
        case Frame(kind="ready", number=1, body=bytes(echo)) if secrets.compare_digest(echo, own):
            return
    raise ActorError("the second frame must give this connection's number back: a recording is not served")


def not_proven(url: str, error: ssl.SSLError) -> str:
    """Return an error message for a dialler whose TLS connection failed, with the next step."""
    if why := LAPSED.get(getattr(error, "verify_code", 0)):
        return f"the certificate of {url} {why}"
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            f"{url} does not prove to be whom you trust ({error.verify_message}): "
            "is its own.crt, as it is now, in trusted/ here? (byzflow keys trust)"
        )
    return f"{url} does not speak TLS 1.3 ({error.reason}): was it started without --keys?"


def ended(url: str, error: Exception) -> str:
    """Return an error message for a dialler whose connection ended during the handshake, with the next step."""
    if isinstance(error, TimeoutError):
        return f"{url} takes connections, but does not answer a handshake: does byzflow run there, and is it busy?"
    return (
        f"{url} ended the connection: it may not trust this side's key (byzflow keys trust NAME own.crt, there), "
        f"or one side runs without keys ({error})"
    )


LAPSED = {9: NOT_YET, 10: EXPIRED}  # by OpenSSL's numbers
SAME = "install the same byzflow on both sides"


def _skew(theirs: float, own: float) -> float:
    return theirs - own if math.isfinite(theirs) else math.inf


def _fits(version: str) -> bool:
    """Return whether the other version is compatible: the same 0.x, or from 1.0 on the same major version."""
    own, other = PROTOCOL.split("."), version.split(".")
    return own[:2] == other[:2] if own[0] == "0" else own[0] == other[0]
