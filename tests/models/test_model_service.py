"""Tests the client that judge, extractor and embedder share, against servers as they are."""

from __future__ import annotations

import asyncio
import socket
from email.utils import formatdate

import pytest

from crdtmem import ConfigError, ModelExtractor, ModelJudge, SyncMemory, Unreachable
from crdtmem.api.facts import model_calls
from crdtmem.node.settings import JudgeSettings
from crdtmem.recall.documents import SearchDocument
from crdtmem.recall.embedders import remote
from crdtmem.recall.embedders.base import attempted
from crdtmem.recall.embedders.remote import RemoteEmbedder
from crdtmem.recall.index_keeper import IndexKeeper
from crdtmem.recall.model_health import ModelHealth
from tests.support.scripted_model import ScriptedModel


def vectors(asked, length=3):
    rows = [
        {"embedding": [len(text), *[1] * (length - 1)], **({"index": at} if at else {})}
        for at, text in enumerate(asked["input"])
    ]
    return 200, {"data": rows}, {}


def test_path_comes_before_the_query_of_an_address():
    def reply(asked):
        return vectors(asked) if "input" in asked else '{"facts": []}'

    with ScriptedModel(reply) as server:
        url = f"{server.url}/?api-version=7"
        RemoteEmbedder(url, "m", 3).embed(["text"])
        asyncio.run(ModelExtractor(url, "m")(["Hello"]))
    assert server.paths == ["/v1/embeddings?api-version=7", "/v1/chat/completions?api-version=7"]


@pytest.mark.parametrize(
    ("status", "headers", "wait_ms"),
    [
        (429, {}, 0),
        (429, {"Retry-After": "2"}, 2_000),
        (429, {"Retry-After": "2", "retry-after-ms": "1500"}, 1_500),
        (429, {"Retry-After": "nan"}, 0),
        (429, {"Retry-After": formatdate(0, usegmt=True)}, 0),
        (503, {"Retry-After": "1e30"}, 86_400_000),
        (503, {}, None),
    ],
)
def test_error_has_the_pause_that_a_service_asks_for(status, headers, wait_ms):
    server = ScriptedModel(lambda _: (status, {}, headers))
    with server, pytest.raises(Unreachable) as raised:
        asyncio.run(ModelJudge(server.url, "m")("a", "b"))
    assert raised.value.details.get("retry_after_ms") == wait_ms


def test_used_up_quota_is_no_rate_limit():
    server = ScriptedModel(lambda _: (429, {"error": {"code": "insufficient_quota"}}, {}))
    with server, pytest.raises(ConfigError, match="quota"):
        asyncio.run(ModelJudge(server.url, "m")("a", "b"))


@pytest.mark.parametrize("refusals", [2, 100])
def test_judge_waits_out_rate_limits_unless_they_never_end(monkeypatch, refusals):
    monkeypatch.setattr(model_calls, "_FIRST_PAUSE_S", 0.0001)
    with ScriptedModel() as server, SyncMemory.open("memory:") as memory:
        server.reply = lambda _: (429, {}, {}) if len(server.asked) <= refusals else "compatible"
        facts = memory.space("team").facts.of(user="ada")
        for text in ("Ada lives in Rome.", "Ada lives near a lake."):
            facts.add(text)
        if refusals == 2:
            counts = facts.judge(ModelJudge(server.url, "m"), max_calls=1)
            assert (counts.calls, counts.verdicts["compatible"]) == (1, 1)
        else:
            with pytest.raises(Unreachable, match="429"):
                facts.judge(ModelJudge(server.url, "m"))
            assert len(server.asked) == 9


def test_embedder_asks_for_dimensions_once_vectors_were_too_long():
    with ScriptedModel(lambda asked: vectors(asked, asked.get("dimensions", 9))) as server:
        embedder = RemoteEmbedder(server.url, "m", 3)
        for _ in range(2):
            assert embedder.embed(["a", "bb"]).rows.shape == (2, 3)
    assert [asked.get("dimensions") for asked in server.asked] == [None, 3, 3]


@pytest.mark.parametrize("refuses", [True, False])
def test_embedder_names_the_length_of_vectors_that_cannot_be_shortened(refuses):
    def reply(asked):
        return (400, {}, {}) if refuses and "dimensions" in asked else vectors(asked, 9)

    with ScriptedModel(reply) as server, pytest.raises(ConfigError, match="9 dimensions, not 3"):
        RemoteEmbedder(server.url, "m", 3).embed(["a"])


def test_embedder_cuts_a_text_that_llama_cpp_refuses_with_500():
    def reply(asked):
        is_long = max(map(len, asked["input"])) > 500
        return (500, {"error": "input is too large to process"}, {}) if is_long else vectors(asked)

    with ScriptedModel(reply) as server:
        attempt = attempted(RemoteEmbedder(server.url, "m", 3), ["a", "b" * 3_000, "c"])
    assert (attempt.failure, None in attempt.vectors) == ("", False)


@pytest.mark.parametrize(("status", "words"), [(500, "value NaN"), (403, "input was flagged")])
@pytest.mark.parametrize("others", [0, 20])
def test_embedder_sets_aside_only_the_text_that_fails(monkeypatch, caplog, status, words, others):
    monkeypatch.setattr(remote, "_FIRST_PAUSE_S", 0.001)
    failure, health = (status, {"error": f"{words}: tower"}, {}), ModelHealth()
    texts = ["note"] * others + ["tower"] + ["note"] * others
    with ScriptedModel(lambda one: failure if "tower" in one["input"] else vectors(one)) as server:
        keeper = IndexKeeper(RemoteEmbedder(server.url, "m", 3), health=health)
        keeper.apply([], [SearchDocument(f"k{at}", at + 1, text) for at, text in enumerate(texts)])
        assert [*keeper.without_vector()] == [f"k{others}"]
        assert (keeper.is_away, health.failure, keeper.embed_missing()) == (False, "", 0)
        keeper.close()
    assert keeper.failure.endswith(f"{words}: …")
    assert keeper.failure in caplog.text


@pytest.mark.parametrize("answers", range(9))
def test_outage_during_the_search_for_a_failing_text_sets_nothing_aside(monkeypatch, answers):
    monkeypatch.setattr(remote, "_FIRST_PAUSE_S", 0.001)

    def reply(asked):
        fails = "tower" in asked["input"] or len(server.asked) > answers
        return (500, {}, {}) if fails else vectors(asked)

    with ScriptedModel(reply) as server:
        assert attempted(RemoteEmbedder(server.url, "m", 3), ["a", "tower", "b", "c"]).is_away


@pytest.mark.sampled
@pytest.mark.parametrize("status", [400, 403, 500])
def test_judge_goes_on_after_a_failing_pair_and_stops_at_an_outage(status):
    failure = status, {"error": "content_filter"}, {}
    server = ScriptedModel(lambda asked: failure if "cave" in str(asked) else "compatible")
    with server, SyncMemory.open("memory:") as memory:
        facts = memory.space("team").facts.of(user="ada")
        for text in ("Ada lives in Rome.", "Ada lives near a lake.", "Ada lives in a cave."):
            facts.add(text)
        counts = facts.judge(ModelJudge(server.url, "m"))
        assert (counts.invalid, counts.verdicts["compatible"], counts.complete) == (2, 1, True)
        server.reply = lambda _: (500, {}, {})
        with pytest.raises(Unreachable):
            facts.judge(ModelJudge(server.url, "m"))


def test_proxy_is_used_except_for_loopback_and_exempt_hosts(monkeypatch):
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *a, **k: resolve("127.0.0.1", *a, **k))
    monkeypatch.setattr("aiohttp.connector.DefaultResolver", remote.aiohttp.ThreadedResolver)
    with ScriptedModel(lambda _: "same") as proxy, ScriptedModel(lambda _: "conflicts") as direct:
        monkeypatch.setenv("http_proxy", f"http://me:pw@127.0.0.1:{proxy.server_port}")
        monkeypatch.setenv("no_proxy", "inside.invalid")
        hosts = ("models.invalid", "inside.invalid", "localhost", "127.0.0.1")
        judges = [ModelJudge(direct.url.replace("127.0.0.1", host), "m", key="k") for host in hosts]
        assert [asyncio.run(judge("a", "b")) for judge in judges] == ["same", *["conflicts"] * 3]
    (sent,) = proxy.headers
    assert (sent["Proxy-Authorization"], sent["Authorization"]) == ("Basic bWU6cHc=", "Bearer k")


def test_headers_of_a_file_are_sent_and_never_quoted(tmp_path):
    (file := tmp_path / "headers").write_text("api-key: hush\n\nauthorization: Token mum\n")
    settings = JudgeSettings(headers_file=str(file))
    with ScriptedModel(lambda _: (401, {"error": "wrong: hush, mum"}, {})) as server:
        judge = ModelJudge(server.url, "m", key="k", headers=settings.headers())
        with pytest.raises(ConfigError, match=r"wrong: \*\*\*, \*\*\*"):
            asyncio.run(judge("a", "b"))
    (sent,) = server.headers
    assert (sent["api-key"], sent.get_all("Authorization")) == ("hush", ["Token mum"])
    file.write_text("hush")
    with pytest.raises(ConfigError, match="not an HTTP header"):
        settings.headers()
