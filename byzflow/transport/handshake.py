"""The handshake that begins a link.

It tells both sides the other's version, name and purpose, and proves that the connection is not replayed.

    dialler    handshake   [version, name, purpose, clock, nonce]
    listener   handshake   [version, clock, the dialler's nonce, nonce]      or   refused   reason
    dialler    ready   the listener's nonce

Each side gets its own fresh nonce back, so an attacker cannot replay either half of a recorded connection.
"""

import math
import secrets
import ssl
import time
from collections.abc import Sequence

from byzflow.errors import ActorError, sanitize_text
from byzflow.transport.keys import EXPIRED, NOT_YET_VALID
from byzflow.transport.link import Frame
from byzflow.transport.socket_link import SocketLink
from byzflow.transport.wire import Limits

WIRE_VERSION = 1  # version of the messages on a link
PROTOCOL = "0.18.0"
"""Both sides send it, and refuse another one. It changes whenever the messages or the terms of a run do."""
OPENING, READY = "handshake", "ready"
OTHER_TERMS = 2  # the number of a refusal's frame, if the two sides' settings differ
NONCE_BYTES = 16
MAX_CLOCK_SKEW_S = 60.0  # two clocks may differ so much without a warning


class Refused(ActorError):
    """Raised if the other side has answered an attempt to connect, but does not accept it."""


class OtherTerms(Refused):
    """Raised on both sides if their settings differ."""


async def send_handshake(link: SocketLink, claimed_name: str, purpose: str) -> None:
    """Send the handshake as the dialler, and check the answer. Raises ActorError if it is refused, and LinkClosed."""
    nonce, sent_at = secrets.token_bytes(NONCE_BYTES), time.time()
    await link.send(Frame(OPENING, WIRE_VERSION, [PROTOCOL, claimed_name[:64], purpose, sent_at, nonce]))
    match await link.recv():
        case Frame(kind="handshake", number=1, body=[str(), float(clock), bytes(echo), bytes(peer_nonce)]):
            if not secrets.compare_digest(echo, nonce):
                raise ActorError("answered another connection's handshake: a recording, or something between the two")
            link.skew = _compute_clock_skew(clock, (sent_at + time.time()) / 2)
            await link.send(Frame(READY, WIRE_VERSION, peer_nonce))
        case Frame(kind="refused", body=str(reason)):
            raise Refused(f"refused: {sanitize_text(reason, 500)}")
        case _:
            raise Refused(f"refused: it uses another wire format; {UPGRADE_HINT}")


async def accept_handshake(link: SocketLink, purposes: Sequence[str], limits: Limits) -> None:
    """Receive the dialler's handshake as the listener, answer it, and check that it is not replayed. Raises ActorError.

    Afterwards the link has the claimed name and the purpose, and takes frames up to `limits`.
    """
    match await link.recv():
        case Frame(
            kind="handshake", number=1, body=[str(version), str(name), str(purpose), float(clock), bytes(nonce)]
        ):
            link.said, link.purpose, link.skew = name[:64], purpose[:100], _compute_clock_skew(clock, time.time())
        case Frame(kind="handshake", number=int(number)):
            raise ActorError(f"malformed handshake, or another wire ({number}, here {WIRE_VERSION}); {UPGRADE_HINT}")
        case _:
            raise ActorError("the first frame must be a handshake")
    if link.certificate_error:
        raise ActorError(f"the certificate of {link.peer} {link.certificate_error}")
    if not _is_compatible_version(version):
        raise ActorError(
            f"versions differ: got protocol {sanitize_text(version, 20)}, expected {PROTOCOL}; {UPGRADE_HINT}"
        )
    if purpose not in purposes:
        raise ActorError(f"this side serves {purposes[0]!r}, not {link.purpose!r}: another port, or another run")
    own_nonce = secrets.token_bytes(NONCE_BYTES)
    link.limits = limits  # the peer's first frames may follow its answer at once
    await link.send(Frame(OPENING, WIRE_VERSION, [PROTOCOL, time.time(), nonce[:64], own_nonce]))
    match await link.recv():
        case Frame(kind="ready", number=1, body=bytes(echo)) if secrets.compare_digest(echo, own_nonce):
            return
    raise ActorError("the second frame must return this connection's nonce: a recording is not served")


def describe_tls_error(url: str, error: ssl.SSLError) -> str:
    """Return an error message for a dialler whose TLS connection failed, with the next step."""
    if reason := VALIDITY_ERRORS.get(getattr(error, "verify_code", 0)):
        return f"the certificate of {url} {reason}"
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            f"{url} has an untrusted certificate ({error.verify_message}): "
            "is its own.crt, as it is now, in trusted/ here? (byzflow keys trust)"
        )
    return f"{url} does not speak TLS 1.3 ({error.reason}): was it started without --keys?"


def describe_handshake_failure(url: str, error: Exception) -> str:
    """Return an error message for a dialler whose connection ended during the handshake, with the next step."""
    if isinstance(error, TimeoutError):
        return f"{url} accepts connections, but does not answer a handshake: does byzflow run there, and is it busy?"
    return (
        f"{url} ended the connection: it may not trust this side's key (byzflow keys trust NAME own.crt, there), "
        f"or one side runs without keys ({error})"
    )


# The keys are OpenSSL's error numbers.
VALIDITY_ERRORS = {9: NOT_YET_VALID, 10: EXPIRED}
UPGRADE_HINT = "install the same byzflow on both sides"


def _compute_clock_skew(peer_time: float, own_time: float) -> float:
    return peer_time - own_time if math.isfinite(peer_time) else math.inf


def _is_compatible_version(version: str) -> bool:
    """Only the last number may differ."""
    return version.split(".")[:2] == PROTOCOL.split(".")[:2]
