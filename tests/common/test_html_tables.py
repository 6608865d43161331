"""Tests the tables that notebooks show."""

from __future__ import annotations

import pickle

import pytest

from crdtmem import Fact
from crdtmem.api.document_conflict import DocumentConflict
from crdtmem.common.html_tables import Results
from crdtmem.testing import Regions


@pytest.mark.slow
def test_tables_show_both_sides_of_a_conflict_with_all_text_escaped():
    with Regions("eu", "us") as regions:
        regions.cut("eu")
        for name in ("eu", "us"):
            space = regions.sync(name).session(author=f"<i>{name}").space("<i>")
            space.put("<i>", f"<i>from {name}")
            facts = space.facts.of(user="<i>")
            facts.add(f"<i>from {name}", key="home")
        regions.heal()
        regions.converge()
        found, hits = facts.get_all(), facts.recall("home of alice")
        document = DocumentConflict(("<i>",), "<i>from eu", ["<i>from us"])
        for one in (found, found[0], hits, hits[0], facts.conflicts(), space.conflicts(), document):
            html = one._repr_html_()
            assert "<i>" not in html
            assert "&lt;i&gt;from eu" in html
            assert "&lt;i&gt;from us" in html


def test_table_limits_rows_and_cells_and_says_so():
    html = Results([Fact(id="a", text="x" * 2_000)] * 101)._repr_html_()
    assert html.count(f">{'x' * 1_000}…<") == 100
    assert "first 100 rows" in html


def test_results_fall_back_to_a_plain_list():
    assert Results()._repr_html_() is None
    assert Results([Fact(id="a"), 1])._repr_html_() is None
    assert type(pickle.loads(pickle.dumps(Results([1])))) is list
