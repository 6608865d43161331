"""HTTP over TLS: what has to be set, who is let in, and certificates that are renewed."""

from __future__ import annotations

import asyncio
import json
import socket
import ssl
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from cryptography import x509
from cryptography.x509.oid import NameOID

from crdtmem.cli.base import _given_tls_files
from crdtmem.client.address import parse_addresses
from crdtmem.client.client import connect
from crdtmem.client.tls import client_tls
from crdtmem.errors import ConfigError, CrdtmemError, Unauthenticated, Unreachable
from crdtmem.node.access.tokens import draw_token, write_key_file
from crdtmem.node.health.machine import read_lifetime
from crdtmem.node.http.connection import HttpConnection
from crdtmem.node.http.tls import Certificate, missing_extension
from crdtmem.node.settings import HttpTlsSettings
from crdtmem.node.settings_loader import load_settings
from tests.support.capabilities import needs
from tests.support.certificates import documented_certificates, write_certificate
from tests.support.keyed import make_key
from tests.support.owner import as_owner, owner_session
from tests.support.processes import NodeFailed, NodeProcess, crdtmem
from tests.support.serving import Served, run, serving
from tests.support.waiting import eventually, eventually_answered


def test_http_beyond_loopback_needs_a_certificate(tmp_path: Path) -> None:
    public = {"http.listen": "192.0.2.1:7480"}
    with pytest.raises(ConfigError, match="API keys would cross the network unsealed"):
        load_settings(None, {}, public)
    certificate, key = write_certificate(tmp_path, "node")
    with pytest.raises(ConfigError, match="a certificate and its key"):
        load_settings(None, {}, {**public, "http.tls.certificate": str(certificate)})
    tls = {"http.tls.certificate": str(certificate), "http.tls.key": str(key)}
    settings = load_settings(None, {}, {**public, **tls})
    assert settings.http.asks_for_keys


@pytest.mark.slow
def test_node_that_asks_for_keys_says_how_to_make_the_first_one(tmp_path: Path) -> None:
    node = NodeProcess(tmp_path, "--http=127.0.0.1:0", "--set=http.require_key=true")
    with pytest.raises(NodeFailed) as refused:
        node.start()
    assert refused.value.code == 2
    assert "crdtmem keys generate" in str(refused.value)
    key_file = tmp_path / "admin.key"
    assert crdtmem("keys", "generate", str(key_file)).returncode == 0
    assert key_file.stat().st_mode & 0o777 == 0o600
    node.arguments.append(f"--set=http.admin_key_file={key_file}")
    with node:
        assert node.ready["http"].startswith("http://127.0.0.1:")


@pytest.mark.slow
def test_commands_reach_a_node_over_tls_with_a_key(tmp_path: Path) -> None:
    certificate, private = write_certificate(tmp_path, "node")
    key_file = tmp_path / "admin.key"
    token = draw_token()
    write_key_file(key_file, token)
    node = NodeProcess(
        tmp_path,
        "--http=127.0.0.1:0",
        "--set=http.require_key=true",
        f"--set=http.admin_key_file={key_file}",
        f"--set=http.tls.certificate={certificate}",
        f"--set=http.tls.key={private}",
    )
    trusting = {"SSL_CERT_FILE": str(certificate)}
    with node:
        url = node.ready["http"]
        assert url.startswith("https://")
        where = ("--node", url, "--json")
        made = crdtmem(
            "keys", "create", "bot", "--role", "write", "--space", "team", *where,
            "--key-file", str(key_file), environment=trusting,
        )  # fmt: skip
        assert made.returncode == 0, made.stderr
        bot = json.loads(made.stdout)["key"]
        written = crdtmem(
            "set",
            "team",
            "city",
            "Rome",
            *where,
            environment={**trusting, "CRDTMEM_KEY": f"{bot}\n"},
        )
        assert written.returncode == 0, written.stdout
        nobody = crdtmem("get", "team", "city", *where, environment=trusting)
        assert json.loads(nobody.stdout)["error"]["code"] == "unauthenticated"
        unknown = crdtmem("get", "team", "city", *where, "--key-file", str(key_file))
        assert "SSL_CERT_FILE" in json.loads(unknown.stdout)["error"]["hint"]
        told = node.log() + crdtmem("status", "--node", node.url, "--json").stdout
        assert token.rpartition("_")[2] not in told
        assert bot.rpartition("_")[2] not in told


@pytest.mark.slow
def test_client_with_the_wrong_scheme_or_key_is_told_the_remedy(tmp_path: Path) -> None:
    certificate, private = write_certificate(tmp_path, "node")
    write_key_file(tmp_path / "admin.key", draw_token())
    node = NodeProcess(
        tmp_path,
        "--http=127.0.0.1:0",
        "--set=probes.listen=127.0.0.1:0",
        f"--set=http.admin_key_file={tmp_path / 'admin.key'}",
        "--set=http.require_key=true",
        f"--set=http.tls.certificate={certificate}",
        f"--set=http.tls.key={private}",
    )

    async def hint(*urls: str, ca: Path | None = certificate) -> str:
        with pytest.raises(Unreachable) as refused:
            await connect(urls, key=draw_token(), ca=ca, timeout_ms=5_000)
        return str(refused.value.hint)

    with node:
        sealed, plain = node.ready["http"], node.ready["probes"]
        assert "write https://" in asyncio.run(hint(sealed.replace("https:", "http:"), ca=None))
        assert "write http://" in asyncio.run(hint(plain.replace("http:", "https:")))
        # One node does not run, and the other refuses the key.
        assert "keys create" in asyncio.run(hint(f"unix://{tmp_path}/none.sock", sealed))


@pytest.mark.slow
def test_renewed_certificate_is_shown_to_the_next_client(tmp_path: Path) -> None:
    certificate, key = write_certificate(tmp_path, "former")
    (tmp_path / "other").mkdir()
    other_certificate, _ = write_certificate(tmp_path / "other", "other")

    async def scene(served: Served) -> None:
        port = int(served.base.rpartition(":")[2])

        async def shown() -> Any:
            text = await asyncio.to_thread(ssl.get_server_certificate, ("127.0.0.1", port))
            subject = x509.load_pem_x509_certificate(text.encode()).subject
            return subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value

        assert await shown() == "former"
        write_certificate(tmp_path, "renewed", days=2)
        await eventually_answered(lambda: _is(shown, "renewed"), "renewed certificate")
        lifetime = read_lifetime(certificate)
        for unusable in ("no certificate", other_certificate.read_text()):
            certificate.write_text(unusable)
            served.face.reload()
            assert await shown() == "renewed"
            # The alarm is about the certificate that clients are shown.
            assert served.node.health.certificate == lifetime

    run(tmp_path, scene, http__tls__certificate=str(certificate), http__tls__key=str(key))


def test_reading_may_be_held_and_released_after_tls_was_closed_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificate, key = write_certificate(tmp_path, "node")
    accepted, connection_made = [], HttpConnection.connection_made

    def note(connection: HttpConnection, transport: Any) -> None:
        connection_made(connection, transport)
        accepted.append((connection, transport))

    async def scene(served: Served) -> None:
        port = int(served.base.rpartition(":")[2])
        trust = ssl.create_default_context(cafile=certificate)
        trust.check_hostname = False
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=trust)
        await eventually(lambda: accepted, "the accepted connection")
        connection, transport = accepted[0]
        # A WebSocket's own closing and the node's stop can meet in one turn of the loop.
        transport.close()
        transport.close()
        connection.hold_reading()
        connection.release_reading()
        assert await reader.read() == b""
        writer.close()
        await writer.wait_closed()

    monkeypatch.setattr(HttpConnection, "connection_made", note)
    run(tmp_path, scene, http__tls__certificate=str(certificate), http__tls__key=str(key))


@pytest.mark.slow
def test_certificate_stands_for_the_key_that_was_made_for_its_name(tmp_path: Path) -> None:
    theirs = tmp_path / "client"
    theirs.mkdir()
    server, client = write_certificate(tmp_path, "node"), write_certificate(theirs, "billing")
    trusting = ssl.create_default_context(cafile=str(server[0]))

    async def scene(served: Served) -> None:
        async def status(context: ssl.SSLContext) -> int:
            connector = aiohttp.TCPConnector(ssl=context)
            url = f"{served.base}/v1/spaces/billing/register"
            async with (
                owner_session(connector=connector) as session,
                session.get(url) as answer,
            ):
                return answer.status

        certified = ssl.create_default_context(cafile=str(server[0]))
        certified.load_cert_chain(*client)
        assert [await status(trusting), await status(certified)] == [401, 401]
        files = {"certificate": client[0], "private_key": client[1], "ca": server[0]}
        with pytest.raises(Unauthenticated, match="keys create --certificate-name"):
            await connect(served.base, **files)
        async with await connect(served.node.readiness()["control"]) as owner:
            made = await make_key(owner, "read", "billing", certificate="billing")
            assert [await status(trusting), await status(certified)] == [401, 200]
            async with await connect(served.base, **files, retry=False) as billing:
                assert await billing.space("billing").get("total") is None
                # The latest key of the name counts at once, also for a connection that is open.
                narrow = await make_key(owner, "read", "invoices", certificate="billing")
                assert await status(certified) == 403
                await eventually_answered(lambda: _is_refused(billing), "narrower rights")
            await owner.call("revoke_api_key", (narrow["id"],))
            assert await status(certified) == 200
            await owner.call("revoke_api_key", (made["id"],))
        assert await status(certified) == 401

    key_file = tmp_path / "admin.key"
    write_key_file(key_file, draw_token())
    run(
        tmp_path,
        scene,
        http__require_key=True,
        http__admin_key_file=str(key_file),
        http__tls__certificate=str(server[0]),
        http__tls__key=str(server[1]),
        http__tls__clients=str(client[0]),
    )


async def _is_refused(client: Any) -> bool:
    try:
        await client.space("billing").get("total")
    except CrdtmemError:
        return True
    return False


@pytest.mark.slow
def test_command_with_a_client_certificate_writes_as_the_author_of_its_key(tmp_path: Path) -> None:
    theirs = tmp_path / "client"
    theirs.mkdir()
    server, client = write_certificate(tmp_path, "node"), write_certificate(theirs, "billing")
    key_file = tmp_path / "admin.key"
    write_key_file(key_file, draw_token())

    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            await make_key(owner, "write", "billing", certificate="billing")
            shown = ("--certificate", str(client[0]), "--certificate-key", str(client[1]))
            options = ("--node", served.base, "--ca", str(server[0]), "--json")
            written = await asyncio.to_thread(
                crdtmem, "set", "billing", "city", "Rome", *shown, *options
            )
            assert written.returncode == 0, written.stdout
            (sibling,) = (await owner.space("billing").register("city").read()).siblings
            assert sibling.author == "ada"
            by_settings = await asyncio.to_thread(
                crdtmem, "get", "billing", "city", "--node", served.base, cwd=tmp_path,
                environment={
                    "CRDTMEM_CLIENT__CERTIFICATE": str(client[0]),
                    "CRDTMEM_CLIENT__KEY": str(client[1]),
                    "CRDTMEM_CLIENT__CA": str(server[0]),
                },
            )  # fmt: skip
            assert by_settings.stdout == '"Rome"\n', by_settings
            without = await asyncio.to_thread(crdtmem, "get", "billing", "city", *options)
            assert json.loads(without.stdout)["error"]["code"] == "unauthenticated"

    run(
        tmp_path,
        scene,
        http__require_key=True,
        http__admin_key_file=str(key_file),
        http__tls__certificate=str(server[0]),
        http__tls__key=str(server[1]),
        http__tls__clients=str(client[0]),
    )


def test_client_with_a_certificate_knows_the_author_of_its_key(tmp_path: Path) -> None:
    theirs = tmp_path / "client"
    theirs.mkdir()
    server = write_certificate(tmp_path, "node")
    certificate, private_key = write_certificate(theirs, "billing")

    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            await make_key(owner, "write", certificate="billing")
        files = {"certificate": certificate, "private_key": private_key, "ca": server[0]}
        async with await connect(served.base, **files) as client:
            facts = client.space("team").facts.of(user="ada")
            repeated = [(await facts.add("The office is closed")).action for _ in range(2)]
            assert repeated == ["add", "noop"]

    run(
        tmp_path,
        scene,
        http__tls__certificate=str(server[0]),
        http__tls__key=str(server[1]),
        http__tls__clients=str(certificate),
    )


def test_handshakes_that_never_end_do_not_keep_a_client_out(tmp_path: Path) -> None:
    certificate, key = write_certificate(tmp_path, "node")
    trusting = ssl.create_default_context(cafile=str(certificate))

    async def scene(served: Served) -> None:
        port = int(served.base.rpartition(":")[2])
        silent = [await asyncio.open_connection("127.0.0.1", port) for _ in range(6)]
        # The oldest two are closed for the others.
        ended = [await reader.read() for reader, _ in silent[:2]]
        assert ended == [b"", b""]
        assert not any(reader.at_eof() for reader, _ in silent[2:])
        connector = aiohttp.TCPConnector(ssl=trusting)
        async with (
            owner_session(connector=connector) as session,
            session.get(f"{served.base}/v1/spaces") as answer,
        ):
            assert answer.status == 200
        for _, writer in silent:
            writer.close()

    run(
        tmp_path,
        scene,
        http__connections=4,
        http__tls__certificate=str(certificate),
        http__tls__key=str(key),
    )


def _asked_in_turn(port: int, trusting: ssl.SSLContext, count: int) -> list[bytes]:
    """Connect and send a request again and again; return the beginnings of the answers."""
    answers = []
    for _ in range(count):
        plain = socket.create_connection(("127.0.0.1", port), timeout=10)
        with trusting.wrap_socket(plain, server_hostname="127.0.0.1") as sealed:
            sealed.sendall(as_owner(b"GET /v1/spaces HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"))
            answers.append(sealed.recv(12))
    return answers


@pytest.mark.slow
def test_client_that_begins_its_handshake_at_once_is_served_on_uvloop(tmp_path: Path) -> None:
    uvloop = pytest.importorskip("uvloop")
    certificate, key = write_certificate(tmp_path, "node")
    trusting = ssl.create_default_context(cafile=str(certificate))
    files = {"http__tls__certificate": str(certificate), "http__tls__key": str(key)}

    async def play() -> None:
        async with serving(tmp_path, **files) as served:
            port = int(served.base.rpartition(":")[2])
            answers = await asyncio.to_thread(_asked_in_turn, port, trusting, 30)
            assert answers == [b"HTTP/1.1 200"] * 30

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(play())


def test_handshake_that_takes_too_long_is_ended(tmp_path: Path) -> None:
    certificate, key = write_certificate(tmp_path, "node")

    async def scene(served: Served) -> None:
        port = int(served.base.rpartition(":")[2])
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        assert await reader.read() == b""
        writer.close()

    run(
        tmp_path,
        scene,
        http__receive_ms=100,
        http__tls__certificate=str(certificate),
        http__tls__key=str(key),
    )


def test_unusable_tls_files_are_refused_before_a_client_connects(tmp_path: Path) -> None:
    certificate, private_key = write_certificate(tmp_path, "billing")
    secure, plain = parse_addresses(["https://127.0.0.1:1"]), parse_addresses(["127.0.0.1:1"])
    assert client_tls(secure) is None
    with pytest.raises(ConfigError, match="https"):
        client_tls(plain, ca=certificate)
    with pytest.raises(ConfigError, match="without its certificate"):
        client_tls(secure, private_key=private_key)
    with pytest.raises(ConfigError, match="authorities"):
        client_tls(secure, ca=tmp_path / "absent.pem")
    with pytest.raises(ConfigError, match="client certificate"):
        client_tls(secure, certificate=certificate)


async def _is(ask: Any, wanted: str) -> bool:
    return bool(await ask() == wanted)


@pytest.mark.parametrize("url", ["http://memory.example:7480", "ws://10.0.0.1:7480"])
def test_client_sends_no_key_unsealed_to_another_machine(url: str) -> None:
    async def scene() -> None:
        with pytest.raises(ConfigError, match="unsealed"):
            await connect(url, key=draw_token())

    asyncio.run(scene())


def test_text_that_is_no_key_is_not_shown() -> None:
    async def scene() -> None:
        with pytest.raises(ConfigError) as refused:
            await connect("127.0.0.1:7480", key="my secret")
        assert "secret" not in str(refused.value)

    asyncio.run(scene())


@pytest.fixture
def as_python_313(monkeypatch: pytest.MonkeyPatch) -> None:
    """Check certificates as strictly as Python does since 3.13."""
    usual = ssl.create_default_context

    def strict(*arguments: Any, **named: Any) -> ssl.SSLContext:
        context = usual(*arguments, **named)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", strict)


@pytest.mark.slow
@pytest.mark.usefixtures("as_python_313")
def test_documented_certificates_pass_a_strict_check(tmp_path: Path) -> None:
    needs("openssl")
    documented_certificates(tmp_path)

    async def scene(served: Served) -> None:
        async with await connect(served.base, ca=tmp_path / "ca.pem") as client:
            assert await client.space("notes").get("city") is None

    files = {"certificate": "node.pem", "key": "node.key"}
    run(tmp_path, scene, **{f"http__tls__{name}": str(tmp_path / files[name]) for name in files})


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("former", "new", "missing"),
    [
        ("", "", None),
        ("CA:FALSE", "CA:FALSE -addext authorityKeyIdentifier=none", "authorityKeyIdentifier"),
        ("CA:FALSE", "CA:TRUE", "keyUsage"),
    ],
)
def test_node_logs_an_extension_that_strict_clients_miss(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, former: str, new: str, missing: str | None
) -> None:
    needs("openssl")
    documented_certificates(tmp_path, (former, new))
    certificate, key = tmp_path / "node.pem", tmp_path / "node.key"
    Certificate(HttpTlsSettings(certificate=str(certificate), key=str(key)))
    assert [f"lacks the extension {missing};" in text for text in caplog.messages] == (
        [] if missing is None else [True]
    )
    write_certificate(tmp_path, "signs itself")
    assert missing_extension(certificate) is None


@pytest.mark.slow
@pytest.mark.usefixtures("as_python_313")
@pytest.mark.parametrize(
    ("former", "new", "remedy"),
    [
        ("-addext keyUsage=critical,keyCertSign,cRLSign", "", "keyUsage=critical,keyCertSign"),
        (
            "CA:FALSE",
            "CA:FALSE -addext authorityKeyIdentifier=none",
            "authorityKeyIdentifier=keyid",
        ),
        (",IP:127.0.0.1", "", "subjectAltName=IP:"),
    ],
)
def test_error_for_a_flawed_certificate_names_its_remedy(
    tmp_path: Path, former: str, new: str, remedy: str
) -> None:
    needs("openssl")
    documented_certificates(tmp_path, (former, new))

    async def scene() -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(tmp_path / "node.pem", tmp_path / "node.key")
        server = await asyncio.start_server(lambda *_: None, "127.0.0.1", 0, ssl=context)
        async with server:
            port = server.sockets[0].getsockname()[1]
            with pytest.raises(ConfigError) as refused:
                await connect(f"https://127.0.0.1:{port}", ca=tmp_path / "ca.pem")
        assert remedy in str(refused.value.hint)

    asyncio.run(scene())


def test_private_key_of_the_settings_is_left_out_at_a_socket_without_a_certificate(
    tmp_path: Path,
) -> None:
    config = tmp_path / "crdtmem.toml"
    config.write_text('[client]\nkey = "client.key"\n')
    assert "private_key" not in _given_tls_files("unix:///run/node.sock", str(config))
    assert _given_tls_files("https://eu.example", str(config))["private_key"].endswith("client.key")
