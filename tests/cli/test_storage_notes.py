"""``crdtmem doctor`` names the spaces that need ``facts_per_user``."""

from __future__ import annotations

import pytest

from crdtmem import Policy, attach_sync
from crdtmem.cli import storage_notes


@pytest.mark.slow
def test_doctor_notes_large_spaces_of_its_sample_and_passes(run, tmp_path, monkeypatch):
    monkeypatch.setattr(storage_notes, "_MANY_FACTS", 2)
    monkeypatch.setattr(storage_notes, "_COUNTED_SPACES", 3)
    with attach_sync(store := f"sqlite:///{tmp_path}/app.db") as memory:
        memory.space("divided").set_policy(Policy(facts_per_user=True))
        for name, count in {"large": 3, "small": 2, "divided": 3, "beyond/sample": 3}.items():
            for number in range(count):
                memory.space(*name.split("/")).facts.of(user="ada").add(f"She has key {number}.")
        ended = run("doctor", "--json", "--node", store)
    assert ended.code == 0
    assert [note.partition(":")[0] for note in ended.json["notes"]] == [
        "large has 3 facts without facts_per_user",
    ]
