"""Makes the ``Job`` for background work of a session."""

from __future__ import annotations

import logging

from crdtmem.api.jobs.job import Job
from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName


def job_of(session: Session, name: str, space: SpaceName, log: logging.Logger) -> Job:
    """Return a job whose problems are about no person, and have no author but an API key's."""
    return Job(
        name, space, session._backend, session.session(author="", about=())._commit_operation, log
    )
