"""Renders pages for people: spaces, facts, recall, streams, and forms to settle conflicts.

One function per page turns plain values into whole HTML; ``parts`` has the templates. Long
texts are cut in lists, and complete on a fact's own page.

A form that settles a conflict sends the chosen value and the observed dots: sent twice, it writes
once, and it does not supersede later writes. For a file, it shows the competing contents.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

from crdtmem.api.export import to_json
from crdtmem.api.facts import Claim, Fact, Recalled, Recollection, Verdict
from crdtmem.api.facts.search_query import PARTS_EXPLAINED
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.fact import SCOPES, content_of
from crdtmem.crdt.datatypes.member import MapMember, parse_field
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.streams.event import Event, EventsRead
from crdtmem.crdt.version_vector import Observed
from crdtmem.node.http.pages.parts import (
    Markup,
    badge,
    element,
    fill,
    frame,
    headers_for_script,
    link_to,
    named_values,
    path_to,
    space_in_url,
    time_tag,
    value_text,
)

if TYPE_CHECKING:
    from crdtmem.api.files.reader import CompetingContent

FILE: Final = "file"
"""The datatype of a conflict between the contents of a file."""

_FOLLOW_SCRIPT: Final = """
const list = document.getElementById("events"), stale = document.getElementById("stale");
(async function follow() {
  try {
    const answer = await fetch(list.dataset.next, {headers: {Accept: "text/html"}});
    if (answer.status === 410) location.reload();
    if (!answer.ok) throw new Error(answer.status);
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    const fresh = page.getElementById("events");
    list.dataset.next = fresh.dataset.next;
    list.prepend(...fresh.children);
    while (list.children.length > 1000) list.lastElementChild.remove();
    stale.hidden = true;
  } catch { stale.hidden = false; await new Promise((done) => setTimeout(done, 3000)); }
  follow();
})();
"""
EVENTS_HEADERS: Final = headers_for_script(_FOLLOW_SCRIPT)

_SHOWN_LETTERS: Final = 2_000
_LISTED_LETTERS: Final = 280


def spaces_page(
    spaces: Mapping[SpaceName, bool], below: SpaceName, last: SpaceName | None
) -> bytes:
    """Return a page of the spaces that begin with ``below``.

    A space whose value in ``spaces`` is true is shown as one link to the many spaces that begin
    with it. The next page begins after ``last``, which is ``None`` on the last page.
    """
    if not spaces:
        return frame(
            "Spaces",
            fill(
                "<h1>This node has no facts yet</h1><p>Add one: <code>{command}</code></p>",
                command='crdtmem facts add team/notes "Alice lives in Rome." --user alice',
            ),
        )
    links = [
        link_to(f"/?below={space_in_url(one)}", " / ".join((*one, "…")))
        if is_many
        else link_to(path_to(one), " / ".join(one))
        for one, is_many in spaces.items()
    ]
    rows = [element("li", link) for link in links]
    more = None
    if last is not None:
        prefix = f"&below={space_in_url(below)}" if below else ""
        more = element("p", link_to(f"/?after={space_in_url(last)}{prefix}", "More spaces"))
    return frame("Spaces", fill('<h1>Spaces</h1><ul class="list">{rows}</ul>', rows=rows), more)


def facts_page(
    space: SpaceName, facts: Sequence[Fact], asked: Mapping[str, str], cursor: str | None
) -> bytes:
    """Return a page of a space's facts. ``asked`` has the fields of the search form."""
    listed = [_fact_row(space, fact) for fact in facts]
    shown = (
        element("ul", listed, "list")
        if listed
        else element("p", "No facts here that fit the search." if asked else "No facts here yet.")
    )
    more = None
    if cursor is not None:
        older = urlencode({**asked, "cursor": cursor})
        more = element("p", link_to(f"{path_to(space)}?{older}", "Older facts"))
    about = f"Facts of {_scope_text(asked)}, newest first."
    return frame(" / ".join(space), _search_form(space, asked, about), shown, more)


def recall_page(
    space: SpaceName, found: Recalled | None, asked: Mapping[str, str], *, past: bool = False
) -> bytes:
    """Return the page that answers a question. ``found`` is ``None`` before a question is asked."""
    about = f"The best answers among the facts of {_scope_text(asked)}"
    about += ", as they were then. Ask again for the present ones." if past else "."
    form = _search_form(space, asked, about, is_question=True)
    if found is None or not found.hits:
        text = "Ask a question." if found is None else "Nothing that is remembered answers that."
        return frame(" / ".join(space), form, element("p", text))
    longest = max(sum(_positive(hit).values()) for hit in found.hits)
    listed = [_fact_row(space, hit.fact, _score_markup(hit, longest)) for hit in found.hits]
    shown_parts = {name for hit in found.hits for name in hit.parts}
    legend = [(name, text) for name, text in PARTS_EXPLAINED.items() if name in shown_parts]
    again = behind = None
    if found.context is not None:
        then = urlencode({**asked, "as_of": str(found.context)})
        again = element(
            "p", link_to(f"{path_to(space, under='recall')}?{then}", "This answer, for later")
        )
    if found.behind:
        text = f"{found.behind} changed facts are not in the index yet: ask again."
        behind = element("p", text)
    return frame(
        " / ".join(space),
        form,
        behind,
        element("ul", listed, "list"),
        fill("<h2>Parts of the scores</h2>{rows}", rows=named_values(legend)),
        again,
    )


def _positive(hit: Recollection) -> dict[str, float]:
    """Return the parts of a score that a bar can show."""
    return {name: part for name, part in hit.parts.items() if part > 0}


def _score_markup(hit: Recollection, longest: float) -> Markup:
    """Return a score as a bar of its positive parts, and as a sum."""
    bar, terms = [], []
    shown = _positive(hit)
    for number, name in enumerate(PARTS_EXPLAINED):
        if name in shown:
            share = f"{100 * shown[name] / longest:.1f}%"
            bar.append(
                fill(
                    '<i class="part{number}" style="width:{share}"></i>', number=number, share=share
                )
            )
        if part := hit.parts.get(name):
            terms.append(f"{name} {part:.3f}")
    return fill(
        '<div class="why"><span class="bar">{bar}</span><span>{score} = {terms}</span></div>',
        bar=bar,
        score=f"{hit.score:.3f}",
        terms=" + ".join(terms),
    )


def _scope_text(asked: Mapping[str, str]) -> str:
    return ", ".join(f"{one} {asked[one]}" for one in SCOPES if asked.get(one)) or "everybody"


def _search_form(
    space: SpaceName, asked: Mapping[str, str], about: str, *, is_question: bool = False
) -> Markup:
    """Return the heading and the search form of a page of facts."""
    scopes = [
        fill(
            '<label>{name}<input type="text" name="{name}" value="{value}"></label>',
            name=name,
            value=asked.get(name),
        )
        for name in SCOPES
    ]
    ways = [
        ("facts", "Search", "Facts in which all words occur, newest first"),
        ("recall", "Ask", "Facts that answer best, by words and by meaning"),
    ]
    buttons = [
        fill(
            '<button class="{kind}" formaction="{to}" title="{title}">{text}</button>',
            kind="other" if number else "",
            to=path_to(space, under=under),
            title=title,
            text=text,
        )
        for number, (under, text, title) in enumerate(reversed(ways) if is_question else ways)
    ]
    return fill(
        '<h1>{name}</h1><p class="soft">{about} {streams}</p>'
        '<form class="search" method="get"><label class="words">Words, or a question'
        '<input type="search" name="words" value="{words}"></label>{scopes}'
        '<div class="last">{buttons}<label><input type="checkbox" name="contested" '
        'value="true"{checked}> only contested facts</label></div></form>',
        name=" / ".join(space),
        about=about,
        streams=link_to(path_to(space, under="events"), "Streams"),
        words=asked.get("words"),
        scopes=scopes,
        buttons=buttons,
        checked=" checked" if asked.get("contested") else "",
    )


def _fact_row(space: SpaceName, fact: Fact, why: Markup | None = None) -> Markup:
    text = str(fact)
    text = text if len(text) <= _LISTED_LETTERS else f"{text[:_LISTED_LETTERS]}…"
    marks = _states(fact)
    marks += [badge(f"{name} {scope}") for name, scope in fact.scopes.items()]
    marks += [badge(f"#{tag}") for tag in fact.tags]
    return fill(
        '<li>{link}<div class="soft">{who}, {region}, {time} {marks}</div>{why}</li>',
        link=link_to(path_to(space, fact.id), text),
        who=", ".join(fact.authors) or "no author",
        region=fact.region,
        time=time_tag(fact.recorded_at_us),
        marks=marks,
        why=why,
    )


def _states(fact: Fact) -> list[Markup]:
    """Return the badges that say that a fact is contested or outdated."""
    marks = [badge("contested", "contested")] if fact.contested or fact.rivals else []
    return [*marks, badge("outdated")] if fact.replaced_by else marks


def fact_page(space: SpaceName, fact: Fact, once: str) -> bytes:
    """Return the page of one fact. ``once`` is a random text that makes its form count once."""
    groups: dict[bytes, list[Claim]] = {}
    for claim in fact.claims or (fact,):
        groups.setdefault(content_of(claim.as_value()), []).append(claim)
    # A resolver may choose a value that equals no claim, or none at all.
    shown_content = content_of(fact.as_value())
    said = [
        _claims(
            space,
            claims,
            contested=fact.contested,
            is_shown=content == shown_content and not fact.rivals,
        )
        for content, claims in groups.items()
    ]
    shown = element("div", said, "claims")
    if fact.contested:
        heading = f"{len(groups)} claims that differ"
        shown = fill(
            '<form method="post">{shown}{settling}</form>',
            shown=shown,
            settling=_fact_settle_fields(fact, once),
        )
    else:
        heading = "Who says so"
    marks = _states(fact)
    marks += [badge(f"#{tag}") for tag in fact.tags]
    beside = named_values(
        [
            *fact.scopes.items(),
            ("first claimed", fact.created_at_us and time_tag(fact.created_at_us)),
            ("id", element("code", fact.id)),
            *((f"metadata {name}", value_text(value)) for name, value in fact.metadata.items()),
            *(
                (f"decision: {name}", value_text(value))
                for name, value in (fact.decision or {}).items()
            ),
        ]
    )
    return frame(
        str(fact)[:80],
        element("p", link_to(path_to(space), " / ".join(space)), "soft"),
        fill("<h1>{text}</h1><p>{marks}</p>", text=str(fact), marks=marks),
        fill("<h2>{heading}</h2>{shown}", heading=heading, shown=shown),
        _verdicts(space, fact, once),
        fill("<h2>Details</h2>{beside}", beside=beside),
    )


_RELATIONS: Final = {
    "same": "says the same as",
    "replaces": "replaces",
    "replaced_by": "is replaced by",
    "conflicts": "conflicts with",
    "compatible": "is compatible with",
}


def _judge_text(verdict: Verdict) -> str:
    version = f", version {verdict.version}" if verdict.version else ""
    return f" (with {verdict.judge}{version})" if verdict.judge else ""


def _verdicts(space: SpaceName, fact: Fact, once: str) -> Markup:
    """Return the verdicts of a fact, each with a form that overrules it."""
    forms = [
        fill(
            '<form method="post" class="claim"><p>This fact {relation} {other}</p>'
            '<p class="soft">Judged by {judge} in {region}, {time}, with a trust of {trust}.</p>'
            '<div class="settle"><label>Instead, it<select name="relation">{options}</select>'
            "</label>{writer}</div>{hidden}<button>Overrule</button></form>",
            relation=_RELATIONS[one.relation],
            other=link_to(path_to(space, one.fact_id), str(one.claim)[:_LISTED_LETTERS]),
            judge=f"{one.author or 'no author'}{_judge_text(one)}",
            region=one.region,
            time=time_tag(one.recorded_at_us),
            trust=one.trust,
            options=[
                fill('<option value="{name}">{words} it</option>', name=name, words=words)
                for name, words in reversed(_RELATIONS.items())
                if name != one.relation
            ],
            writer=_WRITER,
            hidden=_hidden({
                "other": one.fact_id,
                "observed": Observed(filter(None, map(parse_dot, (fact.dot, one.claim.dot)))),
                "once": f"{once}-{number}",
            }),
        )
        for number, one in enumerate(fact.verdicts)
    ]  # fmt: skip
    return fill("<h2>Verdicts</h2>{forms}", forms=forms) if forms else Markup("")


def _claims(
    space: SpaceName, claims: Sequence[Claim], *, contested: bool, is_shown: bool
) -> Markup:
    """Return a card with all claims of the same content."""
    first = max(claims, key=lambda claim: (claim.trust, claim.recorded_at_us))
    choice = fill(
        '<label><input type="radio" name="claim" value="{dot}"{checked}> This holds</label>',
        dot=first.dot,
        checked=" checked" if is_shown else "",
    )
    mark = element("p", "What readers are shown", "soft shown")
    return fill(
        '<section class="claim">{heading}{held}{mark}{said}{choice}</section>',
        heading=element("h3", str(first)) if contested else None,
        # The validity is part of the content: two claims may differ only in it.
        held=named_values(
            [
                ("holds since", first.valid_at_us and time_tag(first.valid_at_us)),
                ("until", first.invalid_at_us and time_tag(first.invalid_at_us)),
            ]
        ),
        mark=mark if is_shown and contested else None,
        said=[_claim_details(space, claim) for claim in claims],
        choice=choice if contested else None,
    )


def _claim_details(space: SpaceName, claim: Claim) -> Markup:
    """Return a claim's author, time, region, confidence and evidence."""
    evidence = [element("div", _evidence(space, one)) for one in claim.evidence]
    return element(
        "div",
        named_values(
            [
                ("author", claim.author or "no author"),
                ("region", claim.region),
                ("written", time_tag(claim.recorded_at_us)),
                ("trust", claim.trust),
                ("confidence", claim.confidence),
                ("ends", claim.expires_at_us and time_tag(claim.expires_at_us)),
                ("source", claim.source),
                ("instruction", " ".join(claim.instruction or ())),
                ("about", ", ".join(claim.about)),
                ("evidence", evidence),
                ("dot", element("code", claim.dot)),
            ]
        ),
        "said",
    )


def _evidence(space: SpaceName, reference: str) -> Any:
    """Return a reference, as a link if it is a fact or a URL."""
    if reference.startswith("fact:"):
        return link_to(path_to(space, reference.removeprefix("fact:")), reference)
    if reference.startswith(("https://", "http://")):
        return fill('<a rel="noreferrer nofollow" href="{to}">{to}</a>', to=reference)
    return reference


def _fact_settle_fields(fact: Fact, once: str) -> Markup:
    """Return the fields of the form that settles a conflict."""
    name, what = ("text", "text") if fact.predicate is None else ("object", "value")
    written = fill('The {what}<input type="text" name="{name}">', what=what, name=name)
    highest = max(claim.trust for claim in fact.claims)
    note = f"A claim with a trust of {highest} stays unless yours is as high. "
    note = note if highest > 0 else ""
    if fact.rivals:
        note += "The facts that do not hold are kept, as outdated. "
    hidden = {"observed": fact.observed, "once": once}
    return _settle_fields("claim", written, "claims", note, hidden)


_WRITER: Final = Markup(
    '<label>Your name<input type="text" name="author"></label>'
    '<label>Your trust<input type="number" name="trust" value="0"></label>'
)


def _hidden(values: Mapping[str, Any]) -> list[Markup]:
    return [
        fill('<input type="hidden" name="{name}" value="{value}">', name=name, value=value)
        for name, value in values.items()
    ]


def _settle_fields(
    choice: str, written: Any, shown: str, note: str, hidden: Mapping[str, Any]
) -> Markup:
    """Return the input fields and the submit button shared by all forms that settle conflicts."""
    return fill(
        '<p class="other"><label><input type="radio" name="{choice}" value=""> None of these: '
        'use the value below</label></p><div class="settle"><label>{written}</label>{writer}</div>'
        '{hidden}<button>Settle</button><p class="soft">This replaces the {shown} shown here, in '
        "every region. {note}What was written meanwhile stays, as a new conflict.</p>",
        choice=choice, written=written, shown=shown, note=note, writer=_WRITER,
        hidden=_hidden(hidden),
    )  # fmt: skip


def _sentence(words: str) -> str:
    return f"{words[:1].upper()}{words[1:]}." if words else ""


# ------------------------------------------------------------------ conflicts of other values


def member_path(conflict: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the path of the contested member of a map; empty for other datatypes."""
    member = _member(conflict)
    return () if member is None else member.path


def file_conflict(versions: Sequence[CompetingContent]) -> dict[str, Any]:
    """Return the conflict between contents of a file; each is chosen by its hash."""
    siblings = [
        {**one.entry.as_value(), "value": one.hash, "text": _content(one)} for one in versions
    ]
    return {"datatype": FILE, "value": versions[-1].hash, "siblings": siblings}


def _content(version: CompetingContent) -> str:
    """Return a file's content for display: shortened text, or the size and hash of bytes."""
    content = version.content
    if isinstance(content, bytes):
        return f"{len(content):,} bytes, {version.hash[:6]}"
    return content if len(content) <= _SHOWN_LETTERS else f"{content[:_SHOWN_LETTERS]}…"


def _member(conflict: Mapping[str, Any]) -> MapMember | None:
    return parse_field(conflict["field"]) if conflict["datatype"] == "map" else None


def conflict_page(
    space: SpaceName, key: str, conflicts: Sequence[Mapping[str, Any]], once: str
) -> bytes:
    """Return the page; ``once`` is a random text that makes each of its forms count once."""
    forms = [_form(one, f"{once}-{number}") for number, one in enumerate(conflicts)]
    settled = element("p", "Nothing is contested here. The conflict may have been settled.")
    return frame(
        key,
        element("p", link_to("/cluster#conflicts", "Open conflicts"), "soft"),
        element("h1", key),
        element("p", " / ".join(space), "soft"),
        forms or settled,
    )


def _form(conflict: Mapping[str, Any], once: str) -> Markup:
    member, siblings = _member(conflict), conflict["siblings"]
    path = () if member is None else member.path
    dots = [parse_dot(sibling["dot"]) for sibling in siblings]
    hidden = {
        "member": json.dumps(path),
        "kind": "register" if member is None else DATATYPES_BY_CODE[member.datatype].name,
        "observed": Observed(dot for dot in dots if dot is not None),
        "once": once,
    }
    text = '<textarea name="written" rows="5"></textarea>'
    written = Markup(text if conflict["datatype"] == FILE else '<input type="text" name="written">')
    return fill(
        '<h2>{count} values that differ{where}</h2><form method="post"><div class="claims">'
        "{choices}</div>{rest}</form>",
        count=len(siblings),
        where=f" in {', '.join(path)}" if path else None,
        choices=[_choice(one, is_shown=one["value"] == conflict["value"]) for one in siblings],
        rest=_settle_fields("chosen", ["The value", written], "values", "", hidden),
    )


def _choice(sibling: Mapping[str, Any], *, is_shown: bool) -> Markup:
    return fill(
        '<section class="claim"><h3>{text}</h3>{shown}<div class="soft">{author}, {region}, {time}'
        '</div><label><input type="radio" name="chosen" value="{value}"{checked}> This holds'
        "</label></section>",
        text=sibling.get("text") or value_text(sibling["value"]),
        shown=element("p", "What readers are shown", "soft shown") if is_shown else None,
        author=sibling["author"] or "no author",
        region=sibling["region"],
        time=time_tag(sibling["time_us"]),
        value=json.dumps(to_json(sibling["value"])),
        checked=Markup(" checked") if is_shown else None,
    )


# ------------------------------------------------------------------ streams


def streams_page(space: SpaceName, names: Sequence[str], *, is_end: bool) -> bytes:
    """Return a page of a space's streams."""
    path = path_to(space, under="events")
    rows = [element("li", link_to(f"{path}?{urlencode({'stream': name})}", name)) for name in names]
    more = None if is_end else link_to(f"{path}?{urlencode({'after': names[-1]})}", "More streams")
    heading = element("h1", f"{'Streams' if rows else 'No streams'} of {' / '.join(space)}")
    return frame("Streams", heading, element("ul", rows, "list") if rows else None, more)


def events_page(space: SpaceName, stream: str, read: EventsRead) -> bytes:
    """Return a page of a stream's events, the latest first; at its end, new ones appear."""
    streams = path_to(space, under="events")
    here = f"{streams}?{urlencode({'stream': stream})}"
    later = f"{here}&after={read.cursor}"
    links = [(f"{here}&last=1000", "Last 1,000 events"), (f"{here}&after=", "First events")]
    links += [] if read.ended else [(later, "Later events")]
    shown = {event.dot for event in read.events}
    page = fill(
        '<p class="soft">{space}</p><h1>{stream}</h1><p>{links}</p>{lacking}'
        '<p id="stale" role="alert" hidden>This node does not answer.</p>'
        '<ul class="list" id="events" data-next="{later}&amp;wait_ms=20000">{rows}</ul>',
        space=link_to(streams, " / ".join(space)),
        stream=stream,
        links=[[link_to(*link), " \u2003"] for link in links],
        lacking="This node still fetches older events." if read.lacking else None,
        later=later,
        rows=[_event_list_item(event, here, shown) for event in reversed(read.events)],
    )
    return frame(stream, page, element("script", Markup(_FOLLOW_SCRIPT)) if read.ended else None)


def _event_list_item(event: Event, stream: str, shown: set[str]) -> Markup:
    value, answers = event.value, event.answers
    text = value.decode(errors="replace") if type(value) is bytes else value_text(value)
    content = element("pre", text[: 10 * _SHOWN_LETTERS])
    if len(text) > _LISTED_LETTERS:
        begin = element("summary", element("span", f"{text[:_LISTED_LETTERS]}…"))
        content = element("details", [begin, content])
    page = "" if answers in shown else f"{stream}&last=1000"
    marks = [event.kind, event.key, *(f"{k}: {value_text(v)}" for k, v in event.headers.items())]
    return fill(
        '<li id="{dot}"><div class="soft">{marks}{about} {time} {link}</div>{content}</li>',
        dot=event.dot,
        marks=[badge(mark) for mark in marks if mark],
        about=f"{event.author or 'no author'}, {event.region},",
        time=time_tag(event.at_us, 19),
        link=answers and link_to(f"{page}#{answers}", "what it answers"),
        content=content,
    )


# ------------------------------------------------------------------ errors


def problem_page(problem: Mapping[str, Any]) -> bytes:
    """Return the page of a failed request."""
    return frame(
        str(problem["title"]),
        fill(
            '<h1>{title}</h1><p>{detail}</p><p>{hint}</p><p class="soft">{code}; {state_left}</p>',
            **{name: problem[name] for name in ("title", "code", "state_left")},
            **{name: _sentence(problem[name]) for name in ("detail", "hint")},
        ),
    )
