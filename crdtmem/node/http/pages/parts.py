"""Renders the templates of the console, and has the filters and headers that they share.

Pages show texts that agents wrote, which cannot be trusted, so templates escape every value. The
style and the script of a page are files in ``static`` that the page embeds: the content policy then
lets the browser load nothing, and run only that script, by its hash.

Invariants: only files of ``static`` are marked as safe; links lead to this server, or are
references that an author gave as evidence.
"""

from __future__ import annotations

import json
import secrets
from base64 import b64encode
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import quote, urlencode

from crdtmem.api.transfer.export import from_text, to_json
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.fact_ids import CITATION_PREFIX
from crdtmem.crdt.facts.findings import is_team_space
from crdtmem.crdt.facts.turns import SPEAKERS
from crdtmem.crdt.text.counted import counted, duration_text, size_text
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.errors import InvalidValue
from crdtmem.node.http.routing import DOT_SEGMENTS

if TYPE_CHECKING:
    from jinja2 import Environment

_FOLDER: Final = Path(__file__).parent
_POLICY: Final = (
    "default-src 'none'; style-src 'unsafe-inline'; form-action 'self'; "
    "frame-ancestors 'none'; base-uri 'none'"
)


class Viewer(NamedTuple):
    """What a page offers its visitor. This only hides controls: the verbs check the rights."""

    may_write: bool = False
    is_admin: bool = False
    is_operator: bool = False
    has_node: bool = False
    """Whether the node serves the page itself, and so has the pages of its cluster and API."""
    author: str = ""
    """The author of the visitor's API key, under which it writes."""
    trust: int | None = None
    """The highest trust that the visitor's API key may claim; ``None`` without a key."""


def render(template: str, **values: Any) -> bytes:
    """Return a whole page. See ``templates/page.html`` for the values that all pages take."""
    defaults = {"viewer": None, "script": "", "section": "", "tab": "", "space": None}
    given = {**defaults, "once": secrets.token_hex(16), **values}
    return _environment().get_template(f"{template}.html").render(given).encode("utf-8", "replace")


@cache
def page_headers(script: str = "") -> dict[str, str]:
    """Return the headers of a page; with a script, it may fetch from this server."""
    policy = _POLICY
    if script:
        known = b64encode(sha256(_static(f"{script}.js").encode()).digest()).decode()
        policy += f"; script-src 'sha256-{known}'; connect-src 'self'"
    return {
        "Content-Type": "text/html; charset=utf-8",
        "Content-Security-Policy": policy,
        # With a stricter policy, browsers would send forms without their origin.
        "Referrer-Policy": "same-origin",
        "X-Content-Type-Options": "nosniff",
    }


@cache
def _static(name: str) -> str:
    return (_FOLDER / "static" / name).read_text(encoding="utf-8")


@cache
def _environment() -> Environment:
    # Imported with the first page, so that a node starts sooner.
    from jinja2 import Environment, FileSystemLoader, StrictUndefined
    from markupsafe import Markup

    environment = Environment(
        loader=FileSystemLoader(_FOLDER / "templates"), autoescape=True, auto_reload=False,
        undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True,
    )  # fmt: skip
    environment.globals["path_to"] = path_to
    environment.globals["CITATION_PREFIX"] = CITATION_PREFIX
    environment.globals["is_team_space"] = is_team_space
    environment.globals["SPEAKERS"] = SPEAKERS
    environment.globals["static"] = lambda name: Markup(_static(name))  # noqa: S704 - own files
    environment.filters |= {
        "counted": counted, "cut": cut, "duration": duration_text, "exact": as_text,
        "in_url": space_in_url, "named": " / ".join, "number": "{:,}".format, "size": size_text,
        "payload": payload_text, "speaker": _speaker_of, "stated": claim_text,
        "value": literal_text,
    }  # fmt: skip
    return environment


def space_in_url(space: SpaceName) -> str:
    """Return a space's name for use in a URL: percent-encoded labels, joined by commas."""
    return ",".join(quote(label, safe="") for label in space)


def path_to(name: str, labels: SpaceName | None = None, item: str = "", /, **query: Any) -> str:
    """Return the path of a page, or of a space or an item on it; empty fields are left out."""
    named = space_in_url(labels or ()), quote(item, safe="")
    parts = name, *[DOT_SEGMENTS.get(segment, segment) for segment in named]
    fields = urlencode({field: value for field, value in query.items() if value not in (None, "")})
    return "/" + "/".join(filter(None, parts)) + (f"?{fields}" if fields else "")


def cut(text: str, letters: int) -> str:
    """Return the beginning of a text, with an ellipsis if there is more."""
    return text if len(text) <= letters else f"{text[:letters]}…"


def value_text(value: Any, indent: int | None = None) -> str:
    """Return a value for people: text unchanged, all others as JSON."""
    if type(value) is str:
        return value
    return json.dumps(to_json(value), ensure_ascii=False, indent=indent)


def literal_text(value: Any, indent: int | None = None) -> str:
    """Return a value as one would type it: a text that reads like another value is quoted."""
    if type(value) is not str:
        return value_text(value, indent)
    try:
        is_plain = value == value.strip(" ") and from_text(value) == value
    except InvalidValue:
        is_plain = False
    return value if is_plain else json.dumps(value, ensure_ascii=False)


def claim_text(claim: Any) -> str:
    """Return the statement of a ``Claim``, with its object as ``literal_text`` has it."""
    if claim.text is not None or claim.object is None:
        return str(claim)
    return " ".join(filter(None, (claim.subject, claim.predicate, literal_text(claim.object))))


def _speaker_of(turn: Any) -> str:
    return SPEAKERS.get(turn.source) or turn.author or "no author"


def payload_text(value: Any) -> str:
    """Return the value of an event for people; bytes are read as UTF-8."""
    return value.decode(errors="replace") if type(value) is bytes else value_text(value)
