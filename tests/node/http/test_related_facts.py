"""Every interface corrects, deletes and settles facts that have verdicts of every kind."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.fact_doors import DOORS, NEW, by_mcp
from tests.support.fact_samples import added, alice
from tests.support.serving import run

pytestmark = pytest.mark.slow

PARIS, ROME, AGAIN = "She lives in Paris.", "She lives in Rome.", "Her home is Rome."
OSLO, LIMA = "She lives in Oslo.", "She lives in Lima."


async def related(facts):
    """Add Paris, then Rome and its repetition, then Oslo, which Lima contradicts."""
    texts = PARIS, ROME, AGAIN, OSLO, LIMA
    ids = dict(zip(texts, await added(facts, *texts), strict=True))
    for later, relation, earlier in (
        (ROME, "replaces", PARIS),
        (AGAIN, "same", ROME),
        (OSLO, "replaces", ROME),
        (LIMA, "conflicts", OSLO),
    ):
        await facts.relate(ids[later], relation, ids[earlier])
    return ids


CASES = (
    # The call, its fact, the facts that prompts then show, and the number of conflicts.
    ("update", PARIS, {OSLO, LIMA}, 1),
    ("update", ROME, {OSLO, LIMA}, 1),
    ("update", AGAIN, {OSLO, LIMA}, 1),
    ("update", OSLO, {NEW, LIMA}, 0),
    ("resolve", OSLO, {NEW}, 0),
    ("resolve", LIMA, {NEW}, 0),
    ("delete", PARIS, {OSLO, LIMA}, 1),
    ("delete", AGAIN, {OSLO, LIMA}, 1),
    ("delete", OSLO, {LIMA}, 0),
    ("delete", LIMA, {OSLO}, 0),
)


@pytest.mark.parametrize("door", DOORS)
def test_no_call_revives_a_replaced_fact_or_loses_another(door, tmp_path: Path) -> None:
    async def scene(served) -> None:
        facts = alice(served.node.memory)
        async with door(served) as act:
            for verb, text, current, conflicts in CASES:
                if door is by_mcp and (verb, text) == ("update", OSLO):
                    continue  # Its one tool settles a fact that has a rival.
                ids = await related(facts)
                await act(verb, ids[text])
                stored = {str(one) for one in await facts.get_all()}
                assert stored - {NEW} == ids.keys() - {text if verb != "resolve" else ""}
                shown = (await facts.prompt("Where does she live? Her home?")).text
                assert {one for one in stored if one in shown} == current, (verb, text, shown)
                assert len(await facts.conflicts()) == conflicts, (verb, text)
                await facts.delete_all()

    run(tmp_path, scene)
