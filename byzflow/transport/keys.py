"""Keys that identify hosts to each other.

Each host has its own certificate and a folder with the certificates that it trusts.

    DIR/own.key  DIR/own.crt      this host; only the owner can read the key
    DIR/trusted/NAME.crt          the other hosts, under the names that they have here
"""

import datetime
import hashlib
import os
import re
import ssl
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from logging import getLogger
from pathlib import Path

from byzflow.common.files.lookup import path_exists
from byzflow.common.files.output_files import replace_file, set_mode
from byzflow.errors import ActorError

log = getLogger("byzflow")
NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
VALIDITY_YEARS = 10
EXPIRED = "has expired: make a new one (byzflow keys new, in a new folder), and have it trusted"
NOT_YET_VALID = "is not yet valid: check the clock on both machines"
NO_CHECK_TIME = 0x200000  # OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which the module ssl does not name


@dataclass(frozen=True)
class Keys:
    """A folder with the keys of one host."""

    folder: Path

    @classmethod
    def open_folder(cls, folder: str | Path) -> Keys:
        """Open an existing folder. Raises ActorError if it has no key, or if its permissions are unsafe."""
        keys = cls(Path(folder))
        if not (keys.key.exists() and keys.certificate.exists()):
            missing = [file.name for file in (keys.key, keys.certificate) if not file.exists()]
            if len(missing) == 1:
                raise ActorError(f"{folder} has no {missing[0]}: restore it, or make new keys and trust them again")
            raise ActorError(f"{folder} has no own.key and own.crt: run `byzflow keys new NAME --dir {folder}`")
        if keys.key.stat().st_mode & 0o077:
            raise ActorError(f"{keys.key} can be read by others: chmod 600 {keys.key}")
        for path in (keys.folder, keys.certificate, keys.trusted, *keys.trusted.glob("*.crt")):
            if path_exists(path) and path.stat().st_mode & 0o022:
                raise ActorError(f"{path} can be written by others, who could trust themselves: chmod go-w {path}")
        return keys

    @classmethod
    def new(cls, name: str, folder: str | Path) -> Keys:
        """Make a key and its self-signed certificate. Raises ActorError for a bad name or an existing key."""
        _check_name(name)
        keys = cls(Path(folder))
        if path_exists(keys.key):
            raise ActorError(f"{keys.key} already exists; name another folder, or remove it for a new identity")
        try:
            from cryptography import x509
            from cryptography.hazmat.primitives import hashes, serialization
            from cryptography.hazmat.primitives.asymmetric import ec
        except ImportError:
            raise ActorError("making keys needs the package cryptography: pip install cryptography") from None
        secret = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
        now = datetime.datetime.now(datetime.UTC)
        certificate = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(subject)
            .public_key(secret.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - datetime.timedelta(hours=1))
            .not_valid_after(now + datetime.timedelta(days=365 * VALIDITY_YEARS))
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .sign(secret, hashes.SHA256())
        )
        pem = serialization.Encoding.PEM
        key_pem = secret.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        with _translate_write_errors(keys.folder):
            keys._make_folders()
            descriptor = os.open(keys.key, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            try:
                with os.fdopen(descriptor, "wb") as file:
                    file.write(key_pem)
                _write_public_file(keys.certificate, certificate.public_bytes(pem))
            except OSError:
                keys.key.unlink()  # half a key would block the next try
                raise
        return keys

    @property
    def key(self) -> Path:
        return self.folder / "own.key"

    @property
    def certificate(self) -> Path:
        """The file of the own certificate, which other hosts need."""
        return self.folder / "own.crt"

    @property
    def trusted(self) -> Path:
        return self.folder / "trusted"

    def trust(self, name: str, certificate: str | Path) -> None:
        """Trust a certificate under this name. Raises ActorError if it is invalid, or has another name here."""
        self.trust_all({name: certificate})

    def trust_all(self, certificates: Mapping[str, str | Path]) -> None:
        """Trust certificates by name, as `trust` does. If one of them raises ActorError, none is trusted."""
        names, texts = self.names(), dict[str, str]()
        for name, file in certificates.items():
            _check_name(name)
            texts[name], digest = _read_certificate(file)
            if names.setdefault(digest, name) != name:
                raise ActorError(f"{file} is trusted already, as {names[digest]}")
            if sum(other == name for other in names.values()) > 1:
                log.warning("%s replaces the certificate of %s: the key before it is no longer trusted", file, name)
        with _translate_write_errors(self.folder):
            self._make_folders()
            for name, text in texts.items():
                _write_public_file(self.trusted / f"{name}.crt", text.encode())

    def _make_folders(self) -> None:
        """Make the missing folders. Only their owner may write there, whatever the umask."""
        for folder in (self.folder, self.trusted):
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)

    def names(self) -> dict[str, str]:
        """Return the name for each trusted fingerprint."""
        return {
            compute_fingerprint(ssl.PEM_cert_to_DER_cert(file.read_text())): file.stem
            for file in sorted(self.trusted.glob("*.crt"))
        }

    def make_tls_context(self, server: bool) -> ssl.SSLContext:
        """Return a TLS 1.3 context that requires a trusted certificate from the other side.

        A server's context also accepts one that has expired, or is not valid yet. The server must check the dates
        itself, because it can tell the other side why it refuses only after the TLS handshake.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # identity is the pinned certificate, not the address
        context.verify_mode = ssl.CERT_REQUIRED
        # Trust the certificates themselves: else OpenSSL looks for their issuer by name, and finds one of several.
        context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_PARTIAL_CHAIN
        if server:
            context.verify_flags |= NO_CHECK_TIME
        context.load_cert_chain(self.certificate, self.key)
        for file in self.trusted.glob("*.crt"):
            context.load_verify_locations(file)
        return context


def _check_name(name: str) -> None:
    if not NAME_PATTERN.fullmatch(name):
        raise ActorError(f"invalid name {name!r}: expected 1 to 64 letters, digits, '.', '_' or '-'")


@contextmanager
def _translate_write_errors(folder: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ActorError(f"keys cannot be written to {folder}: {error.strerror}; name another folder") from None


def _read_certificate(file: str | Path) -> tuple[str, str]:
    """Return the text of a certificate, and its fingerprint."""
    try:
        text = Path(file).read_text()
        der = ssl.PEM_cert_to_DER_cert(text)
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=der)
    except (ssl.SSLError, ValueError) as error:
        raise ActorError(f"{file} is not a valid certificate: {error}") from None
    except OSError as error:
        raise ActorError(f"{file} cannot be read: {error.strerror}") from None
    return text, compute_fingerprint(der)


def _write_public_file(file: Path, data: bytes) -> None:
    replace_file(file, data)
    set_mode(file, 0o644)


def compute_fingerprint(certificate: bytes) -> str:
    """Return the SHA-256 of a certificate's bytes (DER), in hex."""
    return hashlib.sha256(certificate).hexdigest()


def describe_invalid_dates(session: ssl.SSLObject) -> str:
    """Return why the certificate of the other side is not valid now, or ""."""
    certificate, now = session.getpeercert(), time.time()
    assert certificate
    if now < ssl.cert_time_to_seconds(str(certificate["notBefore"])):
        return NOT_YET_VALID
    return EXPIRED if now > ssl.cert_time_to_seconds(str(certificate["notAfter"])) else ""
