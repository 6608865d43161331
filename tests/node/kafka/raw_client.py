"""A Kafka client for tests that sends exactly what it is told, broken frames included."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from random import Random
from ssl import SSLContext
from typing import Any, Self

from crdtmem.node.kafka.wire.codec import read_response, write_request
from crdtmem.node.kafka.wire.codes import Code, Refusal
from crdtmem.node.kafka.wire.records import write_batches
from crdtmem.node.kafka.wire.tables import APIS, Field, fields_of


class RawClient:
    """One connection: ``async with await RawClient.connect(address) as client``.

    Reading from a connection that the node has closed raises ``asyncio.IncompleteReadError`` or
    ``ConnectionError``.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.client_id = "raw"
        self._sent = 0
        self._awaited: deque[tuple[int, str, int]] = deque()

    @classmethod
    async def connect(cls, address: str, *, ssl: SSLContext | None = None) -> Self:
        host, _, port = address.rpartition(":")
        return cls(*await asyncio.open_connection(host.strip("[]"), int(port), ssl=ssl))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        self.writer.close()
        with suppress(OSError):
            await self.writer.wait_closed()

    async def ask(self, name: str, version: int | None = None, **body: Any) -> dict[str, Any]:
        """Send a request, by default of the highest version, and return the answer's body."""
        await self.send(name, version, **body)
        return await self.receive()

    async def send(self, name: str, version: int | None = None, **body: Any) -> int:
        """Send a request and return its correlation id. A Produce with acks 0 awaits no answer."""
        version = APIS[name].most if version is None else version
        self._sent = sent = self._sent + 1
        frame = write_request(name, version, sent, self.client_id, body)
        if name != "Produce" or body.get("acks"):
            self._awaited.append((sent, name, version))
        await self.send_bytes(frame)
        return sent

    async def receive(self) -> dict[str, Any]:
        """Return the answer to the oldest request that has none yet."""
        frame = await self.receive_frame()
        expected, name, version = self._awaited.popleft()
        correlation_id, body = read_response(name, version, frame)
        assert correlation_id == expected, f"answer {correlation_id} came in place of {expected}"
        return body

    async def send_bytes(self, data: bytes) -> None:
        """Send bytes as they are: see ``framed``."""
        self.writer.write(data)
        await self.writer.drain()

    async def receive_frame(self) -> bytes:
        """Return the next frame, without its length."""
        return await self.reader.readexactly(int.from_bytes(await self.reader.readexactly(4)))

    async def sign_in(self, key: str, user: str = "key") -> None:
        """Give ``key`` as the password of SASL PLAIN. Raises ``Refusal`` if it is not taken."""
        answer = await self.ask("SaslHandshake", mechanism="PLAIN")
        if not answer["error_code"]:
            answer = await self.ask("SaslAuthenticate", auth_bytes=f"\0{user}\0{key}".encode())
        if answer["error_code"]:
            raise Refusal(Code(answer["error_code"]), answer.get("error_message") or "")


def framed(frame: bytes) -> bytes:
    """Put its length before a frame."""
    return len(frame).to_bytes(4) + frame


_EDGES = (
    *(b"\0", b"\1", b"\x7f", b"\x80", b"\xff", b"\x7f\xff", b"\xff\xff", b"\xff" * 4, b"\xff" * 11),
    *(b"\x7f\xff\xff\xff", b"\x80\0\0\0", b"\xff\xff\xff\xff\x0f", b"\xfe\xff\xff\xff\x07"),
)


def mutated(chance: Random, data: bytes) -> bytes:
    """Return ``data`` with up to three changes, most of them bytes that make extreme lengths."""
    changed = bytearray(data)
    for _ in range(chance.randint(1, 3)):
        at, edge = chance.randint(0, len(changed)), chance.choice(_EDGES)
        size, new = chance.choice(
            [
                (len(edge), edge),
                (1, edge),
                (1, chance.randbytes(1)),
                (chance.randint(1, 8), b""),
                (0, changed[at : at + 16]),
                (len(changed), b""),
            ]
        )
        changed[at : at + size] = new
    return bytes(changed)


def mutated_requests(seed: int, count: int, names: tuple[str, ...] = ("a", "")) -> Iterator[bytes]:
    """Yield requests of all APIs and versions, without their lengths. Nine in ten are mutated.

    Their strings are of ``names``: give those of topics and groups that exist, to reach further.
    """
    chance = Random(seed)
    apis = [(api, fields_of(api.request)) for api in APIS.values()]
    for number in range(count):
        api, fields = chance.choice(apis)
        version, body = chance.randint(api.least, api.most), _drawn(chance, fields, names)
        frame = write_request(api.name, version, number, "fuzz", body)[4:]
        yield mutated(chance, frame) if number % 10 else frame


def _drawn(chance: Random, kind: str | tuple[Field, ...], names: tuple[str, ...]) -> Any:
    if isinstance(kind, tuple):
        return {
            field.name: [_drawn(chance, field.kind, names) for _ in range(chance.randint(0, 2))]
            if field.is_array
            else _drawn(chance, field.kind, names)
            for field in kind
            if chance.random() < 0.9
        }
    if kind == "str":
        return chance.choice([*names, *names, None])
    if kind == "uuid":
        return chance.randbytes(16)
    if kind == "bytes":
        return chance.choice([None, b"\0a\0b", write_batches([(0, 1, b"k", b"v", [("h", b"")])])])
    bits = 1 if kind == "bool" else int(kind[1:]) - 1
    return chance.choice([-1, 0, 0, 1, 1, 2, 100, 2**bits - 1, -(2**bits)])
