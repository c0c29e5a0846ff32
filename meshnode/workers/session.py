"""Backward-compatible alias of `ProgramSession`, for programs written against the first release."""

from meshnode.workers.program_session import ProgramSession as Session
from meshnode.workers.program_session import Tools

__all__ = ["Session", "Tools"]
