"""A reader with the wrong ``spread`` is told where the user's facts lie."""

from __future__ import annotations

import pytest

from crdtmem import attach_sync
from crdtmem.api.facts.other_layout import note_on_other_layout
from crdtmem.testing import Regions
from tests.support.processes import crdtmem


def test_note_names_the_layout_that_has_the_users_facts():
    async def scenario():
        app = regions["eu"].space("app")
        await app.spread_facts.of(user="alice").add("Alice likes tea.")
        await app.facts.of(user="bruno").add("Bruno likes rain.")
        note = await note_on_other_layout(app.facts.of(user="alice"), "spread")
        assert "app/users-17, which are only read with spread" in note
        note = await note_on_other_layout(app.spread_facts.of(user="bruno"), "spread")
        assert "app, which are only read without spread" in note
        for facts in (app.facts, app.facts.of(user="chen"), app.spread_facts.of(user="chen")):
            assert await note_on_other_layout(facts, "spread") == ""

    with Regions("eu") as regions:
        regions.run(scenario())


@pytest.mark.deep
@pytest.mark.parametrize("command", ["recall app tea", "prompt app tea", "facts list app"])
def test_command_with_empty_answer_names_the_other_layout(tmp_path, command):
    with attach_sync(store := f"sqlite:///{tmp_path}/app.db") as memory:
        memory.space("app").facts.of(user="alice").add("Alice likes tea.")
        done = crdtmem(*command.split(), "--user", "alice", "--spread", "--node", store)
    assert "only read without --spread" in done.stderr
