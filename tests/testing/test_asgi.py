"""FastAPI services in programs: their modules, lifespans, plain endpoints and background tasks."""

from __future__ import annotations

import itertools
import os
import sys
import time
from contextlib import asynccontextmanager
from importlib import import_module
from unittest import mock

import anyio.from_thread
import httpx
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException, Request
from fastapi.responses import StreamingResponse

from crdtmem import connect_sync
from crdtmem.errors import InvalidValue, LocalError
from crdtmem.testing import Fault, ProgramFailed, Regions, Schedule, Turn, asgi_client, load, report
from tests.support.waiting import pass_virtual_time, pass_virtual_time_sync

NAMES = ("eu", "us")
APART = [Fault("cut", "eu"), Turn("eu"), Turn("us"), Turn("us"), Fault("kill", "us"), Turn("us")]


@asynccontextmanager
async def lifespan(app):
    with connect_sync(os.environ["SHOP_MEMORY"]) as app.state.memory:
        app.state.served = []
        yield {"opened": True}


app = FastAPI(lifespan=lifespan)


def shop(request: Request):
    pass_virtual_time_sync(0.01)
    yield request.app.state.memory.space("shop")


@app.post("/visit")
def visit(request: Request, space=Depends(shop)):  # noqa: B008
    space.counter("visits").increment()
    request.app.state.served.append(anyio.from_thread.run(pass_virtual_time, 0.01))
    return space.counter("visits").get(), len(request.app.state.served), request.state.opened


@app.post("/accept", status_code=202)
async def accept(request: Request, later: BackgroundTasks, key: str | None = "order"):
    later.add_task(pass_virtual_time, 5)
    later.add_task(request.app.state.memory.space("shop").put, key or None, True)


@app.get("/events")
def events(fail_at: int = -1):
    async def chunks():
        for number in itertools.count():
            yield f"{1 // (number != fail_at) * number}\n"
            await pass_virtual_time(1)

    return StreamingResponse(chunks())


app.mount("/v1", second := FastAPI())


@second.post("/orders/")
def order(item: int):
    if not item:
        raise HTTPException(404, "no such item")


@pytest.fixture
def regions():
    with Regions(*NAMES) as made:
        yield made


def run(regions, steps, path, client=lambda: asgi_client(app), **options):
    def start(region):
        os.environ["SHOP_MEMORY"] = regions.url(region)
        return client()

    async def post(http, _):
        began = time.monotonic()
        response = (await http.post(path)).raise_for_status()
        assert time.monotonic() - began < 0.1
        return response.json() or response.status_code

    return [one.result for one in Schedule(NAMES, steps).run(regions, post, start=start, **options)]


@asynccontextmanager
async def client_of_httpx():
    async with (
        app.router.lifespan_context(app),
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as http,
    ):
        yield http


def test_global_app_has_the_client_and_the_state_of_each_program(regions):
    results = run(regions, APART, "/visit")
    assert results == [[1, 1, True], [1, 1, True], [2, 2, True], [3, 1, True]]


@pytest.mark.parametrize("client", [lambda: asgi_client(app), client_of_httpx])
@pytest.mark.parametrize("fault", [None, Fault("kill", "eu")])
def test_kill_falls_between_the_response_and_its_background_task(regions, client, fault):
    assert run(regions, [Turn("eu"), *filter(None, [fault])], "/accept", client) == [202]
    assert regions.sync("us").space("shop").get("order") is (None if fault else True)
    line = (
        "request 0 answered POST /accept with 202, went on in the background, and was interrupted"
    )
    assert (line in report(regions)) is bool(fault)


def test_error_of_a_background_task_fails_the_run(regions):
    with pytest.raises(InvalidValue):
        run(regions, [Turn("eu")], "/accept?key=")


def test_outage_leaves_a_request_unanswered_and_loses_a_background_task(regions):
    crash = Fault("crash", "eu")
    assert run(regions, [crash, Turn("eu")], "/visit") == [None]
    assert run(regions, [crash, Turn("eu", gap_ms=20_000)], "/accept") == [202]
    assert regions.sync("us").space("shop").keys() == []


@pytest.mark.parametrize("path", ["/visits", "/events", "/v1/visits"])
def test_request_that_no_endpoint_takes_fails_the_run(regions, path):
    with pytest.raises(ProgramFailed, match=f"no endpoint ran for POST {path}"):
        run(regions, [Turn("eu")], path)


def statuses(regions, *paths, **options):
    def start(region):
        os.environ["SHOP_MEMORY"] = regions.url(region)
        return asgi_client(app, **options)

    async def post(http, request):
        return (await http.post(request.action)).status_code

    schedule = Schedule(NAMES, [Turn("eu", path) for path in paths])
    return [one.result for one in schedule.run(regions, post, start=start)]


@pytest.mark.sampled
@pytest.mark.parametrize(("path", "status"), [("/v1/orders?item=1", 307), ("/v1/orders/", 422)])
def test_run_fails_if_the_framework_has_answered_all_requests(regions, path, status):
    with pytest.raises(ProgramFailed, match=f"{status} before any endpoint"):
        statuses(regions, *[path] * 3)
    assert statuses(regions, *[path] * 3, "/v1/orders/?item=1") == [*[status] * 3, 200]


def test_followed_redirects_and_refusals_of_the_application_pass(regions):
    assert statuses(regions, *["/v1/orders?item=1"] * 3, follow_redirects=True) == [200] * 3
    assert statuses(regions, *["/v1/orders/?item=0"] * 3) == [404] * 3
    assert statuses(regions, *["/v1/orders/?item=x"] * 3) == [422] * 3


def test_chunks_of_an_endless_stream_arrive_when_they_are_sent(regions):
    async def listen(http, request):
        began, lines = time.monotonic(), []
        async with http.stream("GET", f"/events?fail_at={request.action}") as response:
            async for line in response.aiter_lines():
                lines.append((line, round(time.monotonic() - began)))
                if len(lines) == 3:
                    return lines
        return None

    def start(region):
        os.environ["SHOP_MEMORY"] = regions.url(region)
        return asgi_client(app)

    (request,) = Schedule(NAMES, [Turn("eu", -1)]).run(regions, listen, start=start)
    assert request.result == [("0", 0), ("1", 1), ("2", 2)]
    with pytest.raises(ZeroDivisionError):
        Schedule(NAMES, [Turn("eu", 2)]).run(regions, listen, start=start)


def test_error_of_a_lifespan_fails_the_run(regions):
    with pytest.raises(KeyError, match="SHOP_MEMORY"):
        Schedule(NAMES, []).run(regions, print, start=lambda _: asgi_client(app))


def test_application_without_a_lifespan_is_served(regions):
    async def bare(scope, _receive, send):
        assert scope["type"] == "http"
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": b"7"})

    async def tolerant(scope, receive, send):
        if scope["type"] != "http":
            raise ValueError("only HTTP")
        await bare(scope, receive, send)

    assert run(regions, [Turn("eu")], "/", lambda: asgi_client(tolerant)) == [7]


# ---------------------------------------------------------------------- load

FILES = {
    "settings_of_shop.py": "import os\nURL = os.environ['SHOP_MEMORY']",
    "little_shop/__init__.py": "",
    "fakes_of_shop.py": "MAILS = []",
    "little_shop/once.py": "import fakes_of_shop as f\nassert not f.MAILS\nf.MAILS.append(1)",
    "little_shop/pay.py": """
from fakes_of_shop import MAILS
class Bank:
    def refund(self): return "real"
def charge(): return "real"
def untouched(): return globals()
gateway = Bank()
def work():
    MAILS.append((charge(), Bank().refund(), gateway.refund(), untouched() is globals()))
""",
    "little_shop/checkout.py": """
from fastapi import Depends, FastAPI
from .pay import charge
app = FastAPI()
app.post("/pay")(lambda paid=Depends(charge): paid)
""",
    "little_shop/db.py": (
        "from crdtmem import connect_sync\nfrom settings_of_shop import URL\n"
        "memory, served = connect_sync(URL), []"
    ),
    "little_shop/main.py": """
from __future__ import annotations
from dataclasses import dataclass
from importlib import import_module
from fastapi import FastAPI
from pydantic import BaseModel
from . import db

class Visit(BaseModel):
    place: Place

@dataclass
class Place:
    region: str
    served: int

app = FastAPI()

@app.post("/visit")
def visit() -> Visit:
    from little_shop.db import served
    import_module("little_shop.db").served.append(1)
    return Visit(place=Place(db.memory.region, len(served)))
""",
}


@pytest.fixture
def project(tmp_path, monkeypatch):
    (tmp_path / "little_shop").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in "fakes_of_shop", "little_shop", "little_shop.pay", "little_shop.checkout":
        sys.modules.pop(name, None)


@pytest.mark.usefixtures("project")
def test_load_gives_each_program_its_own_modules_until_a_kill(regions):
    results = run(regions, APART, "/visit", lambda: asgi_client(load("little_shop.main").app))
    places = [(*one["place"].values(),) for one in results]
    assert places == [("eu", 1), ("us", 1), ("us", 2), ("us", 1)]
    assert not {"little_shop", "little_shop.db", "settings_of_shop"} & sys.modules.keys()


@pytest.mark.usefixtures("project")
def test_import_is_repeated_while_the_node_is_down(regions):
    steps = [Fault("crash", "eu"), Fault("kill", "eu"), Fault("advance", ms=3_000)]
    steps += [Fault("kill", "eu"), Fault("restart", "eu"), Turn("eu")]
    (result,) = run(regions, steps, "/visit", lambda: asgi_client(load("little_shop.main").app))
    assert result == {"place": {"region": "eu", "served": 1}}


@pytest.mark.slow
@pytest.mark.usefixtures("project")
def test_loaded_module_has_the_patches_and_the_imports_of_the_test(regions, monkeypatch):
    from fakes_of_shop import MAILS

    class Gateway:
        def refund(self):
            return "fake"

    monkeypatch.setattr("little_shop.pay.Bank.refund", lambda _: "patched")
    monkeypatch.setattr("little_shop.pay.gateway", Gateway())
    with mock.patch("little_shop.pay.charge", return_value="mocked"):
        Schedule(NAMES, [Turn("eu")]).run(regions, lambda *_: load("little_shop.pay").work())
    assert MAILS == [("mocked", "patched", "fake", True)]


@pytest.mark.slow
@pytest.mark.usefixtures("project")
def test_loaded_app_has_the_dependency_overrides_of_the_test(regions):
    checkout = import_module("little_shop.checkout")

    def client():
        return asgi_client(load("little_shop.checkout").app)

    assert run(regions, [Turn("eu")], "/pay", client) == ["real"]
    checkout.app.dependency_overrides[checkout.charge] = lambda: "fake"
    assert run(regions, [Turn("eu")], "/pay", client) == ["fake"]


@pytest.mark.slow
@pytest.mark.usefixtures("project")
def test_module_that_can_be_imported_only_once_names_the_way_out(regions):
    import fakes_of_shop

    with pytest.raises(AssertionError, match=r"little_shop.once is imported anew.*the test's file"):
        Schedule(NAMES, []).run(regions, print, start=lambda _: load("little_shop.once"))
    assert fakes_of_shop.MAILS == [1]


@pytest.mark.slow
def test_wrong_uses_of_load_and_asgi_client_name_their_cause(regions):
    with pytest.raises(LocalError, match="as start"):
        load("json")
    with pytest.raises(InvalidValue, match=r"shop.main"):
        load("shop:app")
    with pytest.raises(ModuleNotFoundError, match="absent_shop"):
        run(regions, [], "/", lambda: load("absent_shop.main"))
    with pytest.raises(InvalidValue, match="ASGI application"):
        run(regions, [], "/", lambda: asgi_client("shop:app"))
