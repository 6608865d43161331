"""Alice's talk with a learning agent in virtual time. Its facts read "My dose is ten."."""

from __future__ import annotations

import json
import re
from contextlib import contextmanager

from crdtmem import AgentMemory, ModelExtractor
from crdtmem.testing import Regions

DAY_MS = 86_400_000
MARKED = ("allergy", "dose")


def fact_text(topic: str, value: str) -> str:
    """Return the fact that is learned from "My TOPIC is VALUE."."""
    return f"The user's {topic} is {value}."


def message(text: str, name: str = "1", role: str = "user") -> dict[str, str]:
    """Return a message with an id."""
    return {"role": role, "content": text, "id": name}


async def _model(_: str, question: str) -> str:
    asked, facts = json.loads(question), []
    for found in re.finditer(r"[Mm]y (\w+) is (\w+)", asked["user"]):
        text = fact_text(*found.groups())
        known = {int(at): one for at, one in asked["known"].items() if f"'s {found[1]} is" in one}
        repeats = [at for at, one in known.items() if text in one]
        relations = {"repeats": repeats, "replaces": [at for at in known if at not in repeats]}
        kind = "always" if found[1] in MARKED else ""
        facts.append({"quote": found[0], "text": text, "kind": kind, **relations})
    return json.dumps({"facts": facts})


class Talk:
    """Alice's agent and facts in one region."""

    def __init__(self, regions: Regions, name: str = "eu") -> None:
        self.regions = regions
        self.agent = AgentMemory(regions.shared(name), ModelExtractor.using(_model, "rule"))
        self.memory = regions.sync(name)
        self.facts = self.memory.space("memories").facts.of(user="alice")

    def chat(self, name: str = "may"):
        """Return a conversation."""
        return self.agent.of("alice", name)

    def say(self, said, chat: str = "may", answer: str = "Noted."):
        """Play a turn, wait until it is learned, and return its memories."""
        memories = self.chat(chat).before(said)
        self.chat(chat).after(answer, memories)
        assert self.agent.wait_for_learning()
        return memories

    def ids(self) -> dict[str, str]:
        """Return the ids of all turns and facts by their texts."""
        return {str(one): one.id for one in self.facts.every()}

    def prompt(self, question: str = "What do you know about me?") -> str:
        """Return the memories for a new conversation."""
        return self.chat("new").before(question, store=False).text

    def forget(self, text: str, chat: str = "new") -> str:
        """Call the tool for the memory with a text."""
        return self.chat(chat).call_tool("forget", self.ids()[text])


@contextmanager
def talking():
    """Yield a talk in one region."""
    with Regions("eu", model="hashed") as regions:
        talk = Talk(regions)
        with talk.agent:
            yield talk
