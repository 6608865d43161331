"""Keeps the versions of instructions, to find facts that were derived under an old one.

An instruction (a system prompt, say) is a log of versions, each named by a hash of its text. The
last one in canonical order is current, the same on every replica. A fact may name the version that
it was derived under; it has *drifted* when another version is current.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Any, Final

from crdtmem.crdt.version_vector import AnyContext
from crdtmem.errors import InvalidValue, UnknownName

KEY_PREFIX: Final = "instruction:"
"""The prefix of an instruction's name in the key of the log that holds its versions."""

_VERSION_LETTERS: Final = 12


def version_of(text: str) -> str:
    """Return the name of a version: a hash of its text."""
    return hashlib.sha256(text.encode()).hexdigest()[:_VERSION_LETTERS]


@dataclass(frozen=True, slots=True)
class Instruction:
    """One version of an instruction, such as a system prompt."""

    name: str
    """The name of the instruction."""
    version: str
    """The first 12 hexadecimal digits of a hash of the text."""
    number: int
    """The position among the versions, from 1."""
    text: str
    """The instruction itself."""

    @property
    def reference(self) -> tuple[str, str]:
        """Name and version: pass it as ``instruction`` to ``facts.add``."""
        return self.name, self.version


class Instructions:
    """The versions of the instructions of a space, such as system prompts.

    A fact can name the version that its author followed, and ``Facts.drift`` finds the facts of
    outdated ones.

    ```python
    facts = memory.space("team").facts.of(user="alice")
    brief = await facts.instructions.write("triage", "Answer in one sentence.")
    await facts.add("Alice wants short answers.", instruction=brief.reference)
    await facts.instructions.write("triage", "Explain every step.")
    print(await facts.drift())
    ```
    """

    def __init__(self, space: Any) -> None:
        self._space = space

    async def write(self, name: str, text: str) -> Instruction:
        """Make ``text`` the current version of the instruction ``name``, and return that version.

        Nothing is written if it is current already. Raises ``InvalidValue`` for an empty name or
        text.
        """
        if type(text) is not str or not text:
            raise InvalidValue(
                f"the text of an instruction must be non-empty text, not {text!r:.40}",
                hint="pass its text",
            )
        if not isinstance(name, str) or not name:
            raise InvalidValue(
                f"the name of an instruction must be non-empty text, not {name!r:.40}",
                hint="name it by a text",
            )
        current = await self.current(name)
        if current is None or current.text != text:
            written = self._space.log(KEY_PREFIX + name).append({"text": text})
            if written is not None:
                await written
            number = 1 if current is None else current.number + 1
            return Instruction(name, version_of(text), number, text)
        return current

    async def versions(self, name: str, *, at_least: AnyContext | None = None) -> list[Instruction]:
        """Return the versions, oldest first. A text that is written again is listed again.

        ``at_least`` is a context to wait for first, as in ``Handle.read``.
        """
        entries = await self._space.log(KEY_PREFIX + name).get(at_least=at_least)
        texts = [entry["text"] for entry in entries if type(entry) is dict and "text" in entry]
        return [
            Instruction(name, version_of(text), number, text)
            for number, text in enumerate(texts, 1)
        ]

    async def current(self, name: str, *, at_least: AnyContext | None = None) -> Instruction | None:
        """Return the current version, or ``None`` if there is none."""
        versions = await self.versions(name, at_least=at_least)
        return versions[-1] if versions else None

    async def names(self) -> list[str]:
        """Return the names of all instructions, sorted."""
        keys = await self._space.keys("log")
        return [key.removeprefix(KEY_PREFIX) for key in keys if key.startswith(KEY_PREFIX)]

    async def require(self, name: str) -> Instruction:
        """Return the current version; raises ``UnknownName`` if there is none."""
        current = await self.current(name)
        if current is None:
            raise UnknownName(
                f"no instruction is called {name!r:.60}", hint="write its first version"
            )
        return current
