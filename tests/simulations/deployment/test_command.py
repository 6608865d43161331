"""``python -m simulations plan``: its figures, against what the file implies, and its refusals."""

from __future__ import annotations

import json
from html import escape

import pytest
from click.testing import CliRunner

from simulations.__main__ import main

TWO = """
duration = 120
[regions.land]
writes_per_s = 2
[regions.ship]
writes_per_s = 1
latency_ms = 300
mbit_per_s = 0.4
[workload]
value_bytes = 5000
shared_percent = 50
shared_keys = 3
[[outages]]
cut = "ship"
at = 20
lasts = "1m"
"""

SHOPS = """
duration = 150
durability = ["local", "majority"]
timeout_ms = 2000
latency_ms = 50
regions = { eu = {}, us = {}, ap = {} }
[sites."<shop>"]
count = 2
region = "eu"
latency_ms = 100
[workload]
writes_per_s = 0.3
[[outages]]
cut = "<shop>"
at = 30
lasts = "2h"
every = "1d"
shortened_to = 40
"""


@pytest.fixture
def plan(tmp_path):
    def call(text, *options):
        path = tmp_path / "plan.toml"
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        return CliRunner().invoke(main, ["plan", str(path), *options], catch_exceptions=False)

    return call


def figures(plan, text):
    result = plan(text, "--json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


@pytest.mark.slow
def test_figures_follow_from_rates_latency_and_bandwidth(plan):
    found = figures(plan, TWO)
    land, ship = found["regions"].values()
    assert (land["writes"], ship["writes"]) == pytest.approx((240, 120), rel=0.25)
    assert (land["most_at_risk"], ship["most_at_risk"]) == pytest.approx((130, 65), rel=0.3)
    assert 60 < ship["staleness_max_s"] < 75
    # Each of the three shared keys is written on both sides of the cut.
    assert 3 <= found["conflicts"] <= found["lost_by_last_write_wins"]
    (recovery,) = found["recoveries"]
    transfer_s = 120 * 4_000 / 50_000  # The backlog of a minute, compressed, at 0.4 Mbit/s.
    assert transfer_s * 0.7 < recovery["catch_up_s"]["ship"] < transfer_s * 1.3 + 12
    to_ship = next(link["bytes"] for link in found["links"] if link["target"] == "ship")
    assert 4_000 < to_ship / land["writes"] < 5_500
    # The latency and the bandwidth last through the healing.
    assert 0.38 < max(found["series"]["staleness_s"]["ship"][-20:]) < 2
    assert found["equal"]


@pytest.mark.slow
def test_seed_gives_one_result_whatever_the_encoding_of_the_file(plan):
    text = TWO.replace("5000", "50")
    saved_by_notepad = text.replace("\n", "\r\n").encode("utf-16")
    assert figures(plan, text) == figures(plan, saved_by_notepad)
    assert figures(plan, text) != json.loads(plan(text, "--json", "--seed", "2").stdout)


@pytest.mark.slow
def test_overlapping_outages_and_a_region_that_is_down(plan, tmp_path):
    text = """
    duration = 100
    regions = { a = { nodes = 2 }, b = {}, "<c>" = {} }
    outages = [
      { cut = "b", at = 5, lasts = 60 },
      { cut = "b", off = "a", at = 10, lasts = 10 },
      { down = "<c>", at = 10, lasts = 20 },
    ]
    """
    found = figures(plan, text)
    inner, down, outer = (one["catch_up_s"] for one in found["recoveries"])
    assert (set(inner), set(down), set(outer)) == (set(), {"a", "<c>"}, {"a", "b", "<c>"})
    assert None not in {*down.values(), *outer.values()}
    assert found["regions"]["b"]["staleness_max_s"] > 55
    assert found["refused_writes"] == {"<c>": pytest.approx(20, rel=0.5)}
    printed = plan(text, "--picture", str(tmp_path / "plots.html")).stdout
    assert "At the end, all 4 nodes have the same state." in printed
    page = (tmp_path / "plots.html").read_text(encoding="utf-8")
    assert (page.count("<svg"), "<c>" in page, "&lt;c&gt; down" in page) == (4, False, True)


@pytest.mark.slow
def test_link_too_thin_to_form_a_cluster_is_named_as_the_cause(plan):
    regions = "".join(f"[regions.r{number}]\n" for number in range(6))
    result = plan(f"duration = 10\n{regions}latency_ms = 300\nmbit_per_s = 0.001\n")
    assert (result.exit_code, "raise its mbit_per_s" in result.stderr) == (11, True)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("duration = 120", "duration = ", "line 2"),
        ("duration = 120", "", "duration: this key is required"),
        ("duration", "durations", "durations: there is no such key; did you mean 'duration'?"),
        ("mbit_per_s", "mbps", "regions.ship.mbps: there is no such key"),
        ("= 0.4", '= "2 Mbit"', "regions.ship.mbit_per_s: should be a valid number, not '2 Mbit'"),
        ("= 300", "= -1", "regions.ship.latency_ms: should be greater than or equal to 0"),
        ('cut = "ship"', 'cut = "shp"', "outages[1].cut: there is no region 'shp'; did you mean"),
        ('cut = "ship"', "", "outages[1]: name either"),
        ('"1m"', '"soon"', "outages[1].lasts: expected a duration, got 'soon'"),
        ('"1m"', '"1h"', "outages[1].lasts: it ends after the duration"),
        ("[[outages]]", "[outages]", "outages: begin each of them with [[outages]]"),
        ('cut = "ship"', 'cut = "ship"\noff = []', "outages[1]: off is empty"),
        pytest.param("= 120", "= " + "[" * 2_000, "nested brackets", id="brackets"),
        pytest.param("= 120", "= " + "1" * 5_000, "too long a number", id="digits"),
        ("duration = 120", 'duration = "30d"', "GiB of memory"),
    ],
)
def test_wrong_file_gets_its_line_or_key(plan, old, new, message):
    result = plan(TWO.replace(old, new))
    assert (result.exit_code, message in result.stderr) == (2, True), result.stderr


def test_durabilities_differ_in_latency_and_timeouts_at_sites(plan):
    found = figures(plan, SHOPS)
    local, majority = found["durabilities"].values()
    assert found["sites"]["<shop>-1"] == {"region": "eu", "gateway": False}
    assert {name: one["writes"] for name, one in local.items()} == {
        name: one["writes"] for name, one in majority.items()
    }
    assert all(one["latency_p99_s"] < 0.01 and not one["timeouts"] for one in local.values())
    # A round trip to another region, and for a shop also over its own link.
    assert (
        0.1 <= majority["eu"]["latency_median_s"] < 0.3 <= majority["<shop>-1"]["latency_median_s"]
    )
    assert [majority[name]["timeouts"] for name in ("eu", "us", "ap")] == [0, 0, 0]
    shops = majority["<shop>-1"], majority["<shop>-2"]
    assert sum(one["timeouts"] for one in shops) == pytest.approx(2 * 0.3 * 40, rel=0.5)
    in_month = sum(one["month_timeouts"] for one in shops)
    assert in_month == pytest.approx(2 * 0.3 * 7_200 * 30, rel=0.02)


def test_kinds_of_bytes_add_up_to_the_links(plan):
    found = figures(plan, SHOPS.replace('["local", "majority"]', '"local"'))
    for name, one in found["durabilities"]["local"].items():
        for way, end in ("sent", "source"), ("received", "target"):
            links = [link["bytes"] for link in found["links"] if link[end] == name]
            assert sum(one["bytes"][way].values()) == sum(links)
    shop = found["durabilities"]["local"]["<shop>-1"]
    received = shop["bytes"]["received"]
    assert min(received.values()) > 0
    assert 200 < received["values"] / (found["writes"] - shop["writes"]) < 700


def test_month_of_a_shortened_outage_is_near_that_of_the_whole_one(plan):
    def month(duration, shortened):
        text = f"""
        duration = {duration}
        regions = {{ eu = {{ writes_per_s = 2 }} }}
        sites.shop = {{ region = "eu", writes_per_s = 0 }}
        outages = [{{ cut = "shop", at = 100, lasts = 900, every = 1800{shortened} }}]
        """
        return figures(plan, text)["durabilities"]["local"]["shop"]["month_bytes"]["received"]

    short, whole = month(600, ", shortened_to = 150"), month(1_800, "")
    for kind in "values", "gossip":
        assert short[kind] == pytest.approx(whole[kind], rel=0.2)
    assert short["handshakes"] == pytest.approx(whole["handshakes"], rel=0.5)


def test_outage_repeats_while_it_fits_into_the_duration(plan):
    text = """
    duration = 100
    regions = { a = {}, b = {} }
    workload = { writes_per_s = 0.2 }
    outages = [{ cut = "b", at = 5, lasts = 10, every = 30 }]
    """
    assert [one["at_s"] for one in figures(plan, text)["recoveries"]] == [15, 45, 75]


@pytest.mark.parametrize(
    ("outage", "timed_out"),
    [
        ('cut = "eu"', {"eu", "shop-1", "shop-2"}),
        ('cut = "shop-2"', {"shop-2"}),
        ('cut = "eu", off = "us"', set()),
    ],
)
def test_cut_takes_a_regions_sites_with_it_and_a_site_alone(plan, outage, timed_out):
    text = f"""
    duration = 30
    durability = "majority"
    regions = {{ eu = {{}}, us = {{}}, ap = {{}} }}
    sites.shop = {{ region = "eu", count = 2 }}
    workload = {{ writes_per_s = 0.5 }}
    outages = [{{ {outage}, at = 0, lasts = 30 }}]
    """
    found = figures(plan, text)["durabilities"]["majority"]
    assert {name for name, one in found.items() if one["timeouts"]} == timed_out


def test_call_that_waits_when_its_node_goes_down_counts_as_failed(plan):
    text = """
    duration = 30
    durability = "all"
    regions = { a = {}, b = { writes_per_s = 0 } }
    outages = [{ cut = "b", at = 0, lasts = 20 }, { down = "a", at = 8, lasts = 0.01 }]
    """
    found = figures(plan, text)
    assert found["refused_writes"]["a"] > 2
    assert found["seconds"] < 60


def test_report_names_the_sites_that_stand_out_and_groups_the_rest(plan, tmp_path):
    text = """
    duration = 60
    regions = { eu = {} }
    sites."<shop>" = { region = "eu", count = 7, writes_per_s = 0 }
    outages = [{ cut = "<shop>-3", at = 20, lasts = 30 }]
    """
    result = plan(text, "--picture", str(tmp_path / "fleet.html"))
    page = (tmp_path / "fleet.html").read_text(encoding="utf-8")
    for row in "6 × <shop> in eu", "<shop>-3, in eu":
        assert (row in result.stdout, escape(row) in page) == (True, True)
    assert ("<shop>-4" in result.stdout, "<shop>" in page) == (False, False)
    assert ("local: a month" in result.stdout, "Bytes in a month" in page) == (True, True)
    assert "simulated 50 % with local" in result.stderr


def test_report_warns_of_a_lasting_site_that_is_a_gateway(plan):
    text = """
    duration = 5
    regions = { eu = {}, us = {} }
    sites.shop = { region = "eu", count = 8, short_lived = false }
    workload = { writes_per_s = 0 }
    """
    printed = plan(text).stdout
    assert "gateway of eu" in printed
    assert "A month's figures need 10 s" in printed


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"majority"]', '"most"]', "durability[2]: should be 'local', 'region', 'majority' or"),
        ('"majority"]', '"local"]', "durability: name each level once"),
        ('["local", "majority"]', "[]", "durability: name at least 1"),
        ('region = "eu"', 'region = "eur"', ".region: there is no region 'eur'; did you mean 'eu'"),
        ('region = "eu"', "", "sites.<shop>.region: this key is required"),
        ("count = 2", "nodes = 2", "sites.<shop>.nodes: there is no such key"),
        ("count = 2", "count = 999", "regions and sites: a cluster has at most 1,000 nodes"),
        ('sites."<shop>"', "sites.us", "sites.us: the name 'us' is taken; choose another"),
        ('cut = "<shop>"', 'cut = "<shop>-3"', "there is no region or site '<shop>-3'"),
        ('"1d"', '"1h"', "outages[1]: every counts from one beginning to the next; raise it"),
        ("shortened_to = 40", "", "play a part of the outage with shortened_to"),
        ("shortened_to = 40", 'shortened_to = "3h"', "shortened_to is longer than lasts"),
        ("to = 40", 'to = 40\n[[outages]]\ndown = "us"\nat = 0\nlasts = 31', "overlaps outages[2]"),
        ("writes_per_s = 0.3", "turns_per_hour = -1", "workload.turns_per_hour: should be greater"),
    ],
)
def test_wrong_fleet_gets_its_key_and_a_way_out(plan, old, new, message):
    result = plan(SHOPS.replace(old, new))
    assert (result.exit_code, message in result.stderr) == (2, True), result.stderr


def test_outage_that_repeats_too_often_is_refused(plan):
    outage = 'outages = [{ down = "a", at = 0, lasts = 1, every = 2 }]'
    result = plan(f'duration = "1d"\nregions.a = {{}}\n{outage}')
    assert (result.exit_code, "at most 10,000 outages" in result.stderr) == (2, True)
