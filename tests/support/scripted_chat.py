"""A conversation whose transcripts are written as short scripts."""

from __future__ import annotations

from collections import Counter
from itertools import count

from crdtmem import AgentMemory

_names = count()


class Chat:
    """A new conversation. A script such as ``"a A b"`` has the user's messages in lower case."""

    def __init__(self, regions, name=None):
        name = f"talk {next(_names)}" if name is None else name
        self.regions, self.name = regions, name
        self.own = AgentMemory(regions.shared("eu")).of("alice", name)
        self.facts = (
            regions.sync("eu").space("memories").facts.of(user="alice", session=name or None)
        )

    @staticmethod
    def said(script):
        return [("user" if one.islower() else "assistant", one) for one in script.split()]

    def store(self, *scripts):
        for script in scripts:
            self.own.store(self.said(script))

    def forget(self, text):
        self.own.forget(next(one.id for one in self.facts.every() if one.text == text))

    def holds(self, script):
        assert Counter(one.text for one in self.facts.every()) == Counter(script.split())
