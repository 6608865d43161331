"""TLS for HTTP and Kafka's clients, with certificates that can be renewed while the node runs.

Each handshake uses the latest certificate. It is loaded again when its files change, or on SIGHUP;
open connections keep theirs. If the new files are unusable, the old certificate stays.

Since 3.13, Python refuses certificates that lack an extension which RFC 5280 requires. Such a
client's error does not say what is missing, so the node logs the extension.

asyncio's TLS server limits only the duration of handshakes, so clients that never finish could
take up all descriptors. ``TlsServer`` accepts the sockets itself, and completes each handshake in a
task. At the limit, the oldest handshake is aborted for the new one: a handshake of an honest client
takes milliseconds, so it is rarely the oldest.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from crdtmem.errors import ConfigError, CrdtmemError
from crdtmem.node.health.machine import read_lifetime
from crdtmem.node.settings import HttpTlsSettings

_log = logging.getLogger("crdtmem.server")
_BACKLOG: Final = 1_024
_ACCEPT_PAUSE_S: Final = 1.0
"""The pause after the system refused to accept, for example because no descriptor was free."""


def load_context(settings: HttpTlsSettings) -> ssl.SSLContext:
    """Return the TLS context of the configured certificate; raises ``ConfigError``."""
    context, name = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), settings.section
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["http/1.1"])
    try:
        # Without a callback, OpenSSL would ask for the password of an encrypted key on a terminal.
        context.load_cert_chain(settings.certificate, settings.key, password=_no_password)
    except (OSError, ssl.SSLError, ValueError) as error:
        raise ConfigError(
            f"{name}.certificate and {name}.key cannot be used: {error}",
            hint="name a PEM certificate and its unencrypted PEM key, both readable by the node",
            settings=(f"{name}.certificate", f"{name}.key"),
        ) from error
    if settings.clients:
        try:
            context.load_verify_locations(settings.clients)
        except (OSError, ssl.SSLError) as error:
            raise ConfigError(
                f"{name}.clients cannot be used: {error}",
                hint="name a PEM file with the CA certificates for clients",
                settings=(f"{name}.clients",),
            ) from error
        # Clients without a certificate authenticate by an API key.
        context.verify_mode = ssl.CERT_OPTIONAL
    return context


def name_of_client(certificate: Mapping[str, Any] | None) -> str:
    """Return the common name of a client's verified certificate; empty if there is none."""
    for part in (certificate or {}).get("subject", ()):
        for field, value in part:
            if field == "commonName":
                return str(value)
    return ""


def missing_extension(path: Path) -> str | None:
    """Return the name of an X.509 extension that strict clients require but the file lacks.

    Returns ``None`` if none is missing. Only certificates in the file are checked, and self-signed
    ones are skipped. Raises ``ValueError`` for extensions that cannot be read.
    """
    # The import is slow, and most nodes have no certificate.
    from cryptography import x509

    for certificate in x509.load_pem_x509_certificates(path.read_bytes()):
        if certificate.issuer == certificate.subject:
            # A client that trusts it checks no chain.
            continue
        try:
            held = {extension.oid for extension in certificate.extensions}
        except x509.DuplicateExtension as error:
            raise ValueError(str(error)) from error
        if x509.AuthorityKeyIdentifier.oid not in held:
            return "authorityKeyIdentifier"
        if x509.KeyUsage.oid not in held and x509.BasicConstraints.oid in held:
            if certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca:
                return "keyUsage"
    return None


def _no_password() -> str:
    raise ValueError("the private key is encrypted")


class Certificate:
    """The certificate of one server."""

    def __init__(self, settings: HttpTlsSettings) -> None:
        self._settings = settings
        self._seen = self._file_versions()
        self._latest = load_context(settings)
        self.context = load_context(settings)
        self.context.sni_callback = self._use_latest_context
        self.lifetime = read_lifetime(Path(settings.certificate))
        self._warn_of_missing_extension()

    def _use_latest_context(
        self, connection: ssl.SSLObject, name: str | None, _: ssl.SSLContext
    ) -> None:
        """Use the latest context for a handshake; also called if the client names no host."""
        connection.context = self._latest

    def _warn_of_missing_extension(self) -> None:
        path = self._settings.certificate
        try:
            missing = missing_extension(Path(path))
        except (OSError, ValueError) as error:
            _log.warning("the extensions of the certificate %s cannot be read: %s", path, error)
            return
        if missing is not None:
            _log.warning(
                "clients with Python 3.13 or later refuse the certificate %s: it lacks the "
                "extension %s; issue it anew with that",
                path,
                missing,
            )

    def _file_versions(self) -> tuple[tuple[int, int, int], ...]:
        """Return a value that changes when one of the files does."""
        settings = self._settings
        paths = map(Path, filter(None, (settings.certificate, settings.key, settings.clients)))
        try:
            held = [path.stat() for path in paths]
        except OSError:
            return ()
        return tuple([(one.st_ino, one.st_mtime_ns, one.st_size) for one in held])

    def reload(self, *, force: bool = False) -> None:
        """Load the certificate again if its files have changed. An error keeps the old one."""
        stamp = self._file_versions()
        if stamp == self._seen and not force:
            return
        self._seen = stamp
        try:
            self._latest = load_context(self._settings)
        except CrdtmemError as error:
            _log.error("cannot load the new certificate, so the old one stays: %s", error)
        else:
            self.lifetime = read_lifetime(Path(self._settings.certificate))
            _log.info("loaded the certificate %s", self._settings.certificate)
            self._warn_of_missing_extension()


class TlsServer:
    """Listens, and gives each client that completes its handshake a protocol from ``connect``."""

    def __init__(
        self,
        context: ssl.SSLContext,
        connect: Callable[[], asyncio.Protocol],
        *,
        most: int,
        timeout_s: float,
        on_abort: Callable[[], None],
    ) -> None:
        """``on_abort`` is called for each handshake that is aborted at the limit."""
        self.sockets: list[socket.socket] = []
        self._context = context
        self._connect = connect
        self._most = most
        self._timeout_s = timeout_s
        self._accepting: list[asyncio.Task[None]] = []
        # In the order in which they began.
        self._handshakes: dict[asyncio.Task[None], None] = {}
        # Accepted sockets whose handshake has not begun.
        self._fresh: set[socket.socket] = set()
        self._on_abort = on_abort

    async def start(self, host: str, port: int) -> None:
        """Listen on all addresses of a host; raises ``OSError``."""
        loop = asyncio.get_running_loop()
        found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        try:
            for family, address in dict.fromkeys((one[0], one[4]) for one in found):
                listening = socket.create_server(address[:2], family=family, backlog=_BACKLOG)
                listening.setblocking(False)
                self.sockets.append(listening)
        except OSError:
            self.close()
            raise
        self._accepting = [loop.create_task(self._accept_all(one)) for one in self.sockets]

    async def _accept_all(self, listening: socket.socket) -> None:
        """Accept clients until the server is closed."""
        loop = asyncio.get_running_loop()
        while True:
            try:
                accepted, _ = await loop.sock_accept(listening)
            except OSError as error:
                _log.error("cannot accept a client: %s", error)
                await asyncio.sleep(_ACCEPT_PAUSE_S)
                continue
            self._fresh.add(accepted)
            handshake = loop.create_task(self._establish(accepted))
            self._handshakes[handshake] = None
            handshake.add_done_callback(self._forget)
            if len(self._handshakes) > self._most:
                self._abort_oldest()
            # Other work has its turn, and the handshake begins, before the next client.
            await asyncio.sleep(0)

    async def _establish(self, accepted: socket.socket) -> None:
        """Complete a handshake; the connection then belongs to its protocol."""
        self._fresh.discard(accepted)
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                self._connect,
                accepted,
                ssl=self._context,
                ssl_handshake_timeout=self._timeout_s,
            )
        except (OSError, ssl.SSLError) as error:
            _log.debug("a TLS handshake failed: %s", error)

    def _forget(self, handshake: asyncio.Task[None]) -> None:
        self._handshakes.pop(handshake, None)

    def _abort_oldest(self) -> None:
        oldest = next(iter(self._handshakes))
        self._forget(oldest)
        oldest.cancel()
        self._on_abort()

    def close(self) -> None:
        """Stop listening, and abort all handshakes; established connections stay. Idempotent."""
        for task in (*self._accepting, *self._handshakes):
            task.cancel()
        for one in (*self.sockets, *self._fresh):
            one.close()
        self._fresh.clear()

    async def wait_closed(self) -> None:
        """Return when all tasks have ended."""
        await asyncio.gather(*self._accepting, *self._handshakes, return_exceptions=True)
