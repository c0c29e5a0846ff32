"""Lets a search in a job's process ask for the job's budget, and store its size. It needs no node."""

from __future__ import annotations

import asyncio

from meshnode.jobs.startup._meshnode_redirect import GATEWAY, first_size
from meshnode.programs.tasks.run_context import JobSizes


def job_sizes() -> JobSizes | None:
    """Return the stored sizes of this process's job, if it has one."""
    return (lambda key, value: asyncio.to_thread(first_size, key, value)) if GATEWAY else None
