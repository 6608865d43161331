"""The pages for people show all that is stored, escaped, and accept only their own forms."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import aiohttp
import pytest
from yarl import URL

from crdtmem.api.facts import Facts
from crdtmem.api.facts.search_query import PARTS_EXPLAINED
from crdtmem.client.client import connect
from crdtmem.crdt.version_vector import Observed
from tests.node.http.pages.page_reader import Page, look, press
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run

_EVIL = "<script>alert(1)</script>\"'&{text}"


def _facts(served: Served, author: str, trust: int = 0) -> Facts:
    return served.node.memory.session(author=author, trust=trust).space("team", "a/b").facts


async def _contested(served: Served, trust: int = 0) -> str:
    """Let two authors differ; return the path of the fact's page."""
    home = await _facts(served, "ada", trust).set("alice", "lives_in", "Rome")
    claim = {"subject": "alice", "predicate": "lives_in", "object": "Oslo"}
    other = served.node.memory.session(author="bob").space("team", "a/b").handle("fact", home.id)
    await other._do("write", ({"claim": claim},), observed=Observed())
    return f"/facts/team,a%2Fb/{home.id}"


def test_pages_lead_from_spaces_to_author_of_each_claim(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        assert "crdtmem facts add" in (await look(served, "/", scripts=1)).text
        first = await _facts(served, "eve").add("The sky is blue.", user="u1", tags=["colour"])
        evidence = [f"fact:{first.id}", "https://example.org/1", "javascript:alert(1)"]
        await _facts(served, "ada", 3).add("Grass is green.", confidence=0.7, evidence=evidence)
        spaces = await look(served, "/", scripts=1)
        facts = await look(served, (await look(served, spaces.links["team / a/b"])).links["Facts"])
        assert "eve, local, " in facts.text
        fact = await look(served, facts.links["Grass is green."])
        for shown in ("ada", "local", "0.7", "trust", "javascript:alert(1)"):
            assert shown in fact.text
        assert fact.links["https://example.org/1"] == "https://example.org/1"
        assert "javascript:alert(1)" not in fact.links
        assert "#colour" in (await look(served, fact.links[evidence[0]])).text
        assert fact.radios == []

    run(tmp_path, scene)


@pytest.mark.slow
def test_page_shows_many_spaces_of_an_adapter_as_one(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        async with memory.transaction() as opened:
            for number in range(1_200):
                opened.space("threads", f"{number:04}", "-").put("key", 1)
            for name in ("a", "zoo"):
                opened.space(name).put("key", 1)
        links = (await look(served, "/", scripts=1)).links
        assert {"a", "threads / …", "zoo"} <= links.keys()
        assert "threads / 0007 / -" not in links
        every = [f"threads / {number:04} / -" for number in range(1_200)]
        assert await _names(served, links["threads / …"]) == every
        assert await _names(served, "/?below=threads&after=threads,1197,-") == every[-2:]
        assert await _names(served, "/spaces?name=threads/01") == every[100:200]
        assert await _names(served, "/spaces?name=threads+/+0007/-") == [every[7]]
        assert await _names(served, "/spaces?name=zoo") == ["zoo"]
        assert await _names(served, "/spaces?name=th") == ["threads / …"]
        assert await _names(served, "/spaces?name=b") == []

    run(tmp_path, scene)


async def _names(served: Served, path: str | None) -> list[str]:
    """Return the spaces on a page and on those that follow it."""
    names = []
    while path is not None:
        links = (await look(served, path)).links
        names += [name for name in links if name.startswith(("threads", "zoo")) or name == "a"]
        path = links.get("More spaces")
    return names


def test_pages_of_spaces_continue_behind_a_group(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with served.node.memory.transaction() as opened:
            for number in range(70 * 21):
                opened.space(f"threads{number // 21:02}", f"{number}").put("key", 1)
        groups = [f"threads{number:02} / …" for number in range(70)]
        assert await _names(served, "/spaces") == groups

    run(tmp_path, scene)


def test_page_searches_facts_by_words_and_scope(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        for number in range(60):
            await _facts(served, "ada").add(f"Fact {number}", user=f"u{number % 2}")
        path = "/facts/team,a%2Fb"
        page = await look(served, f"{path}?words=fact&user=u1&agent=&session=&run=")
        older = await look(served, page.links["Older facts"])
        shown = [name for name in (*page.links, *older.links) if name.startswith("Fact ")]
        assert shown == [f"Fact {number}" for number in range(59, 0, -2)]
        assert (page.fields["words"], page.fields["user"]) == ("fact", "u1")
        seen: list[str] = []
        following: str | None = f"{path}?words=fact"
        while following is not None:
            page = await look(served, following)
            seen += [name for name in page.links if name.startswith("Fact ")]
            following = page.links.get("Older facts")
        assert seen == [f"Fact {number}" for number in reversed(range(60))]
        assert "No facts here that fit" in (await look(served, f"{path}?contested=true")).text

    run(tmp_path, scene)


def test_page_of_answers_explains_their_scores(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        for text in ("Alice has a dog called Bruno", "The report is due in March"):
            await _facts(served, "ada").add(text, user="alice")
        await _facts(served, "bob").add("Bruno likes bob", user="bob")
        facts = await look(served, "/facts/team,a%2Fb")
        path = "/recall/team,a%2Fb"
        assert facts.buttons == {"Search": "/facts/team,a%2Fb", "Ask": path}
        assert "Ask a question." in (await look(served, path)).text
        asked = f"{path}?words=Who+is+Bruno%3F&user=alice&agent=&session=&run="
        page = await look(served, asked)
        assert (page.fields["words"], page.fields["user"]) == ("Who is Bruno?", "alice")
        assert re.search(r"[0-9.]{5} = lexical [0-9.]{5} \+ semantic [0-9.]{5}", page.text)
        assert PARTS_EXPLAINED["lexical"] in page.text
        assert PARTS_EXPLAINED["recency"] not in page.text
        assert "Bruno likes bob" not in page.links
        dog = page.links["Alice has a dog called Bruno"]
        assert "Who says so" in (await look(served, dog)).text
        identity = dog.rpartition("/")[2]
        await served.good("DELETE", f"/v1/spaces/team,a%2Fb/facts/{identity}")
        assert "Alice has a dog" not in (await look(served, asked)).text
        then = await look(served, page.links["These hits, for later"])
        assert then.links["Alice has a dog called Bruno"] == dog
        assert "as they were then" in then.text
        nothing = await look(served, f"{path}?words=Bruno&contested=true")
        assert "Nothing that is remembered answers that." in nothing.text
        await look(served, f"{path}?words=x&as_of=then", 400)
        refusal = await look(served, f"{path}?words=x&as_of=25:99", 400)
        assert "'25:99' is not a moment. Write 2026-03-01" in refusal.text

    run(tmp_path, scene)


def test_page_of_weak_answers_shows_their_scores(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await _facts(served, "ada").add("I am allergic to nuts.", user="alice")
        page = await look(served, "/recall/team,a%2Fb?words=What+can+I+cook%3F&user=alice")
        assert "I am allergic to nuts." in page.links
        assert re.search(r"-0\.\d{3} = semantic -0\.\d{3}", page.text)

    run(tmp_path, scene)


def test_typed_text_is_escaped_in_search_forms(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await _facts(served, "ada").add(_EVIL, user=_EVIL)
        for name in ("facts", "recall"):
            asked = urlencode({"words": _EVIL, "user": _EVIL})
            page = await look(served, f"/{name}/team,a%2Fb?{asked}")
            assert page.fields["user"] == _EVIL
            assert _EVIL in page.links

    run(tmp_path, scene)


def test_page_of_events_escapes_all_that_was_published(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        stream = served.node.memory.session(author=_EVIL).space("team").stream(_EVIL)
        call = await stream.publish({_EVIL: "long" * 100}, kind=_EVIL, key=_EVIL)
        answers = {"answers": call.dot, "headers": {_EVIL: _EVIL}}
        await stream.publish(_EVIL, kind="result", **answers)
        await stream.publish(_EVIL.encode())
        path = (await look(served, "/facts/team")).links["Streams"]
        page = await look(served, (await look(served, path)).links[_EVIL], scripts=1)
        assert page.text.count(_EVIL) >= 10
        assert page.links["what it answers"] == f"#{call.dot}"
        assert page.tags["li"] == 3
        assert page.tags["details"] == 1

    run(tmp_path, scene)


@pytest.mark.slow
def test_page_of_events_leads_from_the_first_to_the_last(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with served.node.memory.transaction() as opened:
            for number in range(700):
                opened.space("team").stream("calls").publish(f"event {number}.")
        page = await look(served, "/events/team?stream=calls", scripts=1)
        assert page.tags["li"] == 25
        assert "event 699." in page.text
        page = await look(served, page.links["First events"])
        assert ("event 0." in page.text, page.tags["li"]) == (True, 25)
        page = await look(served, "/events/team?stream=calls&after=&limit=500")
        page = await look(served, page.links["Later events"], scripts=1)
        assert ("event 699." in page.text, page.tags["li"]) == (True, 200)
        async with await connect(served.node.readiness()["control"]) as owner:
            foreign = bearer(await make_key(owner, "read", "other"))
            reader = bearer(await make_key(owner, "read", "team"))
        for path in ("/events/team", "/events/team?stream=calls"):
            assert (await served.ask("GET", path, headers=foreign)).status == 403
            assert (await served.ask("GET", path, headers=reader)).status == 200

    run(tmp_path, scene)


def test_repeated_form_settles_conflict_once(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = await _contested(served)
        page = await look(served, path)
        assert "2 claims that differ" in page.text
        claims = {claim.dot: claim.object for claim in (await _held(served, path)).claims}
        assert {claims.get(dot) for dot in page.radios} == {"Rome", "Oslo"}
        rome = next(dot for dot, value in claims.items() if value == "Rome")
        pressed = {**page.fields, "claim": rome, "author": "eve"}
        for _ in range(2):
            answer = await press(served, path, pressed)
            assert (answer.status, answer.headers["location"]) == (303, path)
        fact = await _held(served, path)
        assert (fact.object, fact.author, fact.contested) == ("Rome", "eve", False)

    run(tmp_path, scene)


def test_unresolved_conflict_shows_no_claim_as_chosen(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = await _contested(served)
        assert "What readers are shown" in (await look(served, path)).text
        policy = {"predicates": {"lives_in": ["manual", 1]}}
        await served.good("PUT", "/v1/spaces/team,a%2Fb/policy", policy)
        assert (await served.good("GET", "/v1/spaces/team,a%2Fb/policy"))["policy"][
            "predicates"
        ] == {"lives_in": ["manual", 1]}
        page = await look(served, path)
        assert "What readers are shown" not in page.text
        assert len(page.radios) == 2

    run(tmp_path, scene)


def test_time_beyond_year_9999_is_shown_as_last_valid_day(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        made = await _facts(served, "ada").add("for ever", invalid_at=(1 << 62) - 1)
        assert "9999-12-31" in (await look(served, f"/facts/team,a%2Fb/{made.id}")).text

    run(tmp_path, scene)


async def _held(served: Served, path: str) -> Any:
    return await _facts(served, "").get(path.rpartition("/")[2])


def test_form_accepts_new_answer_and_respects_trust(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = await _contested(served, trust=4)
        page = await look(served, path)
        assert "a trust of 4 stays" in page.text
        assert (await press(served, path, {**page.fields, "claim": ""})).code == "invalid_value"
        await press(served, path, {**page.fields, "claim": "", "object": "Bergen"})
        fact = await _held(served, path)
        assert (fact.object, fact.contested) == ("Rome", True)
        page = await look(served, path)
        pressed = {**page.fields, "claim": page.radios[0], "object": "Bergen", "trust": "4"}
        assert (await press(served, path, pressed)).status == 303
        fact = await _held(served, path)
        assert (fact.object, fact.contested) == ("Bergen", False)

    run(tmp_path, scene)


def test_commit_id_in_a_form_stays_text(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = await _contested(served)
        page = await look(served, path)
        await press(served, path, {**page.fields, "claim": "", "object": "12e4567"})
        assert (await _held(served, path)).object == "12e4567"

    run(tmp_path, scene)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("headers", "status", "code"),
    [
        ({"Origin": "https://example.org"}, 403, "foreign_origin"),
        ({"Origin": "null"}, 403, "foreign_origin"),
        # Another program's page on this machine is a stranger too.
        ({"Origin": "http://127.0.0.1:3000"}, 403, "foreign_origin"),
        ({"Origin": "http://localhost"}, 403, "foreign_origin"),
        ({"Origin": ""}, 403, "foreign_origin"),
        ({"Content-Type": "text/plain"}, 415, "unsupported_media_type"),
        ({"Content-Type": "application/json"}, 415, "unsupported_media_type"),
    ],
)
def test_form_from_other_origin_is_refused(
    headers: dict[str, str], status: int, code: str, tmp_path: Path
) -> None:
    async def scene(served: Served) -> None:
        path = await _contested(served)
        page = await look(served, path)
        pressed = {**page.fields, "claim": page.radios[0]}
        answer = await press(served, path, pressed, **headers)
        assert (answer.status, answer.code) == (status, code)
        assert (await _held(served, path)).contested

    run(tmp_path, scene)


@pytest.mark.parametrize("spoilt", [{"trust": "much"}, {"unheard": "1"}, {"observed": "o1.zz"}])
def test_altered_form_changes_nothing(spoilt: dict[str, str], tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = await _contested(served)
        page = await look(served, path)
        answer = await press(served, path, {**page.fields, "claim": page.radios[0], **spoilt})
        assert (answer.status, answer.code[:7]) == (400, "invalid")
        assert (await _held(served, path)).contested

    run(tmp_path, scene)


def test_browsers_get_errors_as_pages_and_programs_as_problems(
    tmp_path: Path,
) -> None:
    async def scene(served: Served) -> None:
        page = await look(served, "/facts/team/nobody", 404)
        assert "There is no fact 'nobody' here." in page.text
        assert re.search(r"unknown_name.+nothing was changed", page.text)
        assert (await served.ask("GET", "/facts/team/nobody")).code == "unknown_name"
        assert "<script" not in (await look(served, "/%3Cscript%3E", 404)).text

    run(tmp_path, scene)


def test_browser_sees_settled_fact_after_form(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = await _contested(served)
        page = await look(served, path)
        data = aiohttp.FormData({**page.fields, "claim": page.radios[0]})
        url = URL(served.base + path, encoded=True)
        headers = {"Origin": served.base}
        async with served.session.post(url, data=data, headers=headers) as answer:
            assert "Who says so" in Page(await answer.read()).text

    run(tmp_path, scene)
