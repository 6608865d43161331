"""The extrapolation to a month, against counts that are known exactly."""

from __future__ import annotations

from collections import Counter

import pytest

from simulations.deployment.description import Outage
from simulations.deployment.month import MONTH_S, MonthLedger, Phase

VALUES, GOSSIP, HANDSHAKES = (("shop", "received", k) for k in ("values", "gossip", "handshakes"))


def month_of(outage, duration):
    """Play 100 bytes of values and 10 of gossip a second; an outage delays only the values."""
    counts = Counter({HANDSHAKES: 1_000_000})  # The cluster has formed before.
    ledger = MonthLedger([outage], duration, counts.copy)
    first, second, recovery = (Phase(0, one) for one in ("first half", "second half", "recovery"))
    now_s = 0

    def run_until(end_s):
        counts.update({VALUES: 100 * (end_s - now_s), GOSSIP: 10 * (end_s - now_s)})

    for at_s in outage.beginnings(duration):
        run_until(at_s)
        ledger.change(at_s, None, first)
        counts[HANDSHAKES] += 7
        ledger.change(at_s + outage.played_s / 2, first, second)
        ledger.change(now_s := at_s + outage.played_s, second, recovery)
        counts.update({VALUES: 100 * outage.played_s, HANDSHAKES: 500})
        run_until(now_s + 30)
        ledger.change(now_s := now_s + 30, recovery, None)
    run_until(duration)
    ledger.change(duration)
    return ledger.month()


@pytest.mark.parametrize(
    ("given", "duration", "times"),
    [
        ({"lasts": 200}, 600, 1),
        ({"lasts": "2h", "shortened_to": 100}, 600, 1),
        ({"lasts": "2h", "every": "1d", "shortened_to": 100}, 600, 30),
        ({"lasts": "2h", "every": "1d"}, 3 * 86_400, 30),
        ({"lasts": 60, "every": 200}, 700, MONTH_S / 200),
        ({"lasts": 60, "every": 90}, 270, MONTH_S / 90),
    ],
)
def test_month_counts_an_outage_as_often_and_as_long_as_it_happens(given, duration, times):
    outage = Outage(cut=["shop"], at=0, **given)
    assert month_of(outage, duration) == pytest.approx(
        {
            VALUES: 100 * MONTH_S,
            GOSSIP: 10 * (MONTH_S - times * outage.lasts),
            HANDSHAKES: 507 * times,
        }
    )


def test_month_is_unknown_if_the_run_is_never_calm():
    assert month_of(Outage(cut=["shop"], at=0, lasts=100), 135) is None
