"""The failures of a test with regions.

They are not ``CrdtmemError``s, so that an application which handles those does not hide them.
"""

from __future__ import annotations


class Stuck(AssertionError):
    """A call has not ended in time. The message lists the lines at which tasks and threads wait."""


class NotConverged(AssertionError):
    """The regions have not reached equal states. The message names the differences and faults."""


class ProgramFailed(AssertionError):
    """A program has not done its work, so that the test's checks would pass without meaning."""
