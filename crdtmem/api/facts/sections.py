"""Words the facts and turns that were chosen for an agent's prompt, in labelled sections.

Standing facts come first, then other facts, then turns in the order in which they were said. An
empty section has no label. No stored text can pass for a label, since each stands on one line that
begins with a dash.

Invariant: the text is a pure function of the chosen facts in their order, of its ``Form`` and of
the time. So the audit words it again from the event of an answer.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import Final

from crdtmem.api.facts.fact import began_us, has_ended
from crdtmem.api.facts.lines import Line
from crdtmem.api.facts.tokens import about_tokens
from crdtmem.crdt.datatypes.fact import ALWAYS
from crdtmem.crdt.facts.turns import SPEAKERS

STANDING: Final = "Standing facts:"
FACTS: Final = "Possibly relevant facts:"
TURNS: Final = "Earlier messages:"
INCOMPLETE: Final = "This list is incomplete: more memories match than fit. Searches find them."
LACKS_STANDING: Final = "This list is incomplete: it omits even standing facts. Searches find them."
PLAIN_LACKS_STANDING: Final = "More standing facts do not fit."

LABEL_TOKENS: Final = about_tokens(f"{STANDING}\n{FACTS}\n{TURNS}\n")
NOTE_TOKENS: Final = max(about_tokens(f"{note}\n") for note in (INCOMPLETE, LACKS_STANDING))
PLAIN_NOTE_TOKENS: Final = about_tokens(f"{PLAIN_LACKS_STANDING}\n")
LEAST_BUDGET_TOKENS: Final = 150
"""A smaller budget has no room for labels, and gets the plain list of ``Facts.assemble``."""


class Form(IntEnum):
    """How the text of a prompt is laid out. Events store these numbers."""

    PLAIN = 0
    SECTIONS = 1
    INCOMPLETE = 2
    """Sections, with the note that matching facts did not fit."""
    LACKS_STANDING = 3
    """Sections, with the note that standing facts did not fit."""
    PLAIN_LACKS_STANDING = 4
    """The plain list, with a shorter note that standing facts did not fit."""

    @property
    def has_sections(self) -> bool:
        """Whether the lines stand below labels."""
        return self not in (Form.PLAIN, Form.PLAIN_LACKS_STANDING)


_NOTES: Final = {
    Form.INCOMPLETE: INCOMPLETE,
    Form.LACKS_STANDING: LACKS_STANDING,
    Form.PLAIN_LACKS_STANDING: PLAIN_LACKS_STANDING,
}


def form_of(text: object) -> Form:
    """Return the form of a prompt's text, whichever version has built it."""
    if not isinstance(text, str):
        return Form.PLAIN
    last = text.rpartition("\n")[2]
    without_note = Form.SECTIONS if text.startswith((STANDING, FACTS, TURNS)) else Form.PLAIN
    return next((form for form, note in _NOTES.items() if note == last), without_note)


def with_note(lines: Sequence[str], form: Form) -> str:
    """Return the text of some lines, followed by the note of a form if it has one."""
    has_note = form in _NOTES and (lines or form is not Form.INCOMPLETE)
    return "\n".join([*lines, _NOTES[form]] if has_note else lines)


def place_of(line: Line, now_us: int) -> tuple[int, ...]:
    """Return the key by which lines are sorted; it begins with the number of the section."""
    fact = line.fact
    if fact.source in SPEAKERS:
        return 2, began_us(fact), *fact.order
    return (fact.kind != ALWAYS or has_ended(fact, now_us),)


def text_of(lines: Iterable[Line], form: Form, now_us: int) -> str:
    """Return the text of some lines in a form with sections."""
    sections: tuple[list[str], ...] = [STANDING], [FACTS], [TURNS]
    for line in lines:
        sections[place_of(line, now_us)[0]].append(line.text)
    shown = [text for section in sections if len(section) > 1 for text in section]
    return with_note(shown, form)
