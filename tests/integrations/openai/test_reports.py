"""The report of ``crdtmem.testing`` has the calls of a session in the SDK's words."""

from __future__ import annotations

from crdtmem import Shared
from crdtmem.integrations.openai import CrdtSession
from crdtmem.testing import Regions
from tests.support.reports import events_of


def test_session_names_its_id_and_the_deletion_that_it_missed():
    async def talk():
        eu, us = (CrdtSession("t-17", Shared(regions.url(name))) for name in regions)
        await eu.add_items([{"content": "hi"}])
        await regions.converge()
        regions.cut("eu")
        await eu.clear_session()
        await us.get_items()

    with Regions("eu", "us") as regions:
        regions.run(talk())
        assert events_of(regions) == [
            "eu called CrdtSession.add_items([{'content': 'hi'}]) for session 't-17'",
            "cut('eu')",
            "eu called CrdtSession.clear_session() for session 't-17'",
            "us called CrdtSession.get_items() for session 't-17' and got [{'content': 'hi'}]",
            "without seeing that eu called CrdtSession.clear_session() for session 't-17'",
        ]
