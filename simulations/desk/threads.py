"""The threads of LangGraph that some customers have, and what the console shows of them.

They lie below the desk's space, so a split moves them and the bridge copies them. Their messages
have the customer's mail address, which the searches after an erasure or a split look for.
"""

from __future__ import annotations

import zlib

from simulations.desk.app import SPACE, Desk, user_of
from simulations.desk.checkpoints import message, put_checkpoint


def _thread_of(mail: str) -> str:
    # An erasure leaves the names of spaces in the log, so this one does not name the customer.
    return f"mail-{zlib.crc32(mail.encode()):08x}"


def messages_of(mail: str, step: int) -> list[str]:
    """Return the texts of a customer's thread after its first or its second step."""
    texts = [f"This is {mail}. Are you there?", f"Yes. We will answer to {mail}."]
    return texts + [f"Please forget {mail}."] * (step - 1)


async def write_thread(desk: Desk, mail: str, step: int) -> None:
    """Store a checkpoint of a customer's thread."""
    user, texts = user_of(mail), messages_of(mail, step)
    said = [message("ai" if at % 2 else "human", text) for at, text in enumerate(texts)]
    session = desk.session.session(about=user)
    stored = put_checkpoint(session, SPACE, _thread_of(mail), step, messages=said)
    await desk.track("thread", stored, user=user)


def thread_path(mail: str) -> str:
    """Return the path of the page of a customer's thread."""
    return f"/threads/{SPACE}/{_thread_of(mail)}"


def shows_messages(page: str, mail: str, step: int) -> bool:
    """Return whether a page has the messages of a checkpoint as a conversation, in their order."""
    places = [page.find(f'<p class="text">{text}</p>') for text in messages_of(mail, step)]
    return min(places) >= 0 and places == sorted(places)
