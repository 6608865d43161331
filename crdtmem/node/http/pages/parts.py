"""Templates and small parts of the pages for people.

Pages show texts that agents wrote, which cannot be trusted. ``fill`` escapes every value of a
template unless it is ``Markup``, which only templates create. Pages have no images or fonts, and
load nothing from other hosts; the content policy forbids it.

Invariants: stored text reaches a page only through ``fill`` and ``element``; links lead to this
node, or are references that an author gave as evidence.
"""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Iterable
from hashlib import sha256
from html import escape
from typing import Any, Final
from urllib.parse import quote

from crdtmem.api.export import to_json
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.timestamps import as_text

_POLICY: Final = "Content-Security-Policy"
PAGE_HEADERS: Final = {
    "Content-Type": "text/html; charset=utf-8",
    _POLICY: "default-src 'none'; style-src 'unsafe-inline'; form-action 'self'; "
    "frame-ancestors 'none'; base-uri 'none'",
    # With a stricter policy, browsers would send forms without their origin.
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}

_STYLE: Final = """
:root { color-scheme: light dark; --ink: #1c2024; --soft: #60646c; --line: #d9dce0;
  --page: #fbfbfc; --card: #fff; --link: #0a5cc2; --warm: #8f4700; --warm-page: #fff3e0;
  --good: #18794e; --bad: #b3261e; --bad-page: #fdeceb; }
@media (prefers-color-scheme: dark) { :root { --ink: #edeef0; --soft: #a5abb4; --line: #363a3f;
  --page: #111315; --card: #191b1e; --link: #7ab7ff; --warm: #ffb870; --warm-page: #332313;
  --good: #5cc99a; --bad: #ff9d94; --bad-page: #3a1a18; } }
* { box-sizing: border-box; }
body { margin: 0 auto; max-width: 62rem; padding: 1rem 1.25rem 4rem; color: var(--ink);
  background: var(--page); font: 16px/1.5 system-ui, sans-serif; overflow-wrap: anywhere; }
a { color: var(--link); text-decoration: none; } a:hover { text-decoration: underline; }
header { display: flex; flex-wrap: wrap; gap: 0 .7rem; align-items: baseline;
  padding-bottom: .75rem; border-bottom: 1px solid var(--line); overflow-wrap: normal; }
header nav { margin-left: auto; display: flex; flex-wrap: wrap; gap: 0 .7rem; }
h1 { font-size: 1.5rem; line-height: 1.3; margin: 1.5rem 0 .5rem; white-space: pre-line; }
h2 { font-size: 1.05rem; margin: 2rem 0 .5rem; }
p { margin: .5rem 0; } .soft { color: var(--soft); font-size: .875rem; }
code { font: .875em ui-monospace, monospace; }
ul.list { list-style: none; margin: 1rem 0; padding: 0; border: 1px solid var(--line);
  border-radius: 8px; background: var(--card); }
ul.list > li { padding: .7rem 1rem; } ul.list > li + li { border-top: 1px solid var(--line); }
pre, summary { font: .875em/1.5 ui-monospace, monospace; white-space: pre-wrap; }
pre { margin: .2rem 0 0; } details[open] summary span { display: none; }
.badge { display: inline-block; padding: 0 .5rem; border: 1px solid var(--line);
  border-radius: 99px; font-size: .8rem; color: var(--soft); }
.contested { color: var(--warm); background: var(--warm-page); border-color: transparent; }
.shown { color: var(--good); }
form.search { display: grid; grid-template-columns: repeat(4, 1fr); gap: .6rem; margin: 1rem 0; }
form.search .words { grid-column: 1 / -1; }
form.search .last { grid-column: 1 / -1; display: flex; flex-wrap: wrap; gap: .6rem 1rem;
  align-items: center; }
.why { display: flex; gap: .6rem; align-items: center; font-size: .875rem; }
.bar { flex: none; width: 8rem; height: .5rem; background: var(--line); border-radius: 99px;
  overflow: hidden; display: flex; } .bar i { height: 100%; }
.part0 { background: #0a5cc2; } .part1 { background: #18794e; } .part2 { background: #c26a0a; }
.part3 { background: #8e4ec6; } .part4, .part5, .part6 { background: #7d838c; }
.part7, .part8, .part9 { background: #b3426b; }
label { font-size: .875rem; color: var(--soft); }
input[type=text], input[type=search], input[type=number], select { display: block; width: 100%;
  margin-top: .15rem; padding: .4rem .6rem; font: inherit; color: var(--ink);
  background: var(--card); border: 1px solid var(--line); border-radius: 6px; }
button { flex: none; overflow-wrap: normal; padding: .4rem 1.1rem; font: inherit; font-weight: 600;
  color: #fff; cursor: pointer; background: #0a5cc2; border: 1px solid #0a5cc2;
  border-radius: 6px; }
button.other { color: var(--link); background: none; }
li:target { background: var(--warm-page); }
#events:empty::before { display: block; padding: .7rem 1rem; content: "No events yet."; }
#stale { padding: .6rem 1rem; border-radius: 8px; color: var(--bad); background: var(--bad-page); }
:focus-visible { outline: 2px solid var(--link); outline-offset: 1px; }
.claims { display: grid; grid-template-columns: repeat(auto-fit, minmax(17rem, 1fr)); gap: 1rem; }
.claim { padding: .8rem 1rem; background: var(--card); border: 1px solid var(--line);
  border-radius: 8px; }
.claim h3 { margin: 0 0 .4rem; font-size: 1.05rem; white-space: pre-line; }
.claim label { display: block; margin-top: .6rem; color: var(--ink); }
.claim .said + .said { margin-top: .7rem; padding-top: .7rem; border-top: 1px solid var(--line); }
dl { display: grid; grid-template-columns: max-content 1fr; gap: .1rem 1rem; margin: .3rem 0;
  font-size: .875rem; }
dt { color: var(--soft); } dd { margin: 0; }
.claim .said { margin-top: .5rem; } p.other { margin: 1.2rem 0 0; }
input[type=radio], input[type=checkbox] { margin: 0 .3rem 0 0; }
.settle { display: grid; grid-template-columns: 2fr 1fr 1fr; gap: .8rem; margin: 1rem 0;
  align-items: end; }
@media (max-width: 40rem) { form.search, .settle { grid-template-columns: 1fr 1fr; } }
"""


def headers_for_script(script: str) -> dict[str, str]:
    """Return the headers of a page that runs this script, and loads from this node alone."""
    known = b64encode(sha256(script.encode()).digest()).decode()
    policy = f"; script-src 'sha256-{known}'; connect-src 'self'"
    return {**PAGE_HEADERS, _POLICY: PAGE_HEADERS[_POLICY] + policy}


class Markup(str):
    """HTML that a template created."""

    __slots__ = ()


def fill(template: str, **values: Any) -> Markup:
    """Return a template with its values: ``Markup`` unchanged, all others escaped."""
    return Markup(template.format_map({name: _safe(value) for name, value in values.items()}))


def _safe(value: Any) -> str:
    if isinstance(value, Markup):
        return value
    if isinstance(value, (list, tuple)):
        return "".join(map(_safe, value))
    return "" if value is None else escape(str(value))


def element(name: str, content: Any, kind: str = "") -> Markup:
    """Return an element with its content, and with the CSS class ``kind`` if that is given."""
    styled = f' class="{kind}"' if kind else ""
    return Markup(f"<{name}{styled}>{_safe(content)}</{name}>")


def space_in_url(space: SpaceName) -> str:
    """Return a space's name for use in a URL: percent-encoded labels, joined by commas."""
    return ",".join(quote(label, safe="") for label in space)


def path_to(space: SpaceName, identity: str | None = None, *, under: str = "facts") -> str:
    """Return the path of a space's page, or of one of its facts; ``under`` names the page."""
    return f"/{under}/{space_in_url(space)}" + (
        "" if identity is None else f"/{quote(identity, safe='')}"
    )


def frame(title: str, *content: Any, head: Markup | None = None) -> bytes:
    """Return a whole page; ``head`` is added to the style of all pages."""
    whole = fill(
        '<!doctype html><html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width"><title>{title} · crdtmem</title>'
        '<style>{style}</style>{head}</head><body><header><a href="/"><b>crdtmem</b></a>'
        '<nav><a href="/">Spaces</a><a href="/activity">Activity</a>'
        '<a href="/persons">Persons</a>'
        '<a href="/cluster">Cluster</a><a href="/docs">API</a></nav>'
        "</header>"
        "<main>{content}</main></body></html>",
        title=title,
        style=Markup(_STYLE),
        head=head,
        content=content,
    )
    return whole.encode("utf-8", "replace")


def link_to(href: str, text: Any) -> Markup:
    """Return a link."""
    return fill('<a href="{href}">{text}</a>', href=href, text=text)


def time_tag(time_us: int, letters: int = 16) -> Markup:
    """Return a time in microseconds since 1970, to the minute, with the exact time as its title."""
    exact = as_text(time_us)
    shown = exact[:letters].replace("T", " ")
    return fill(
        '<time datetime="{exact}" title="{exact}">{shown} UTC</time>', exact=exact, shown=shown
    )


def duration_text(microseconds: int) -> str:
    """Return a duration as a short text in a suitable unit."""
    if microseconds < 1_000_000:
        milliseconds = microseconds / 1_000
        return f"{milliseconds:.0f} ms" if milliseconds >= 9.5 else f"{milliseconds:.1f} ms"
    seconds = microseconds // 1_000_000
    for unit, length in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length} {unit}"
    return f"{seconds} s"


def value_text(value: Any) -> str:
    """Return a value for people: text unchanged, all others as JSON."""
    return value if type(value) is str else json.dumps(to_json(value), ensure_ascii=False)


def named_values(rows: Iterable[tuple[str, Any]]) -> Markup:
    """Return a list of names and values, without empty values."""
    kept = [
        fill("<dt>{name}</dt><dd>{value}</dd>", name=name, value=value)
        for name, value in rows
        if value not in (None, "", (), [])
    ]
    return element("dl", kept) if kept else Markup()


def badge(text: str, kind: str = "") -> Markup:
    """Return a small label."""
    return fill('<span class="badge {kind}">{text}</span> ', kind=kind, text=text)
