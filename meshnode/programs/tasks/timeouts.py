"""Build and run timeouts of programs, and their errors.

An app declares both per program. The caller also sets a run timeout, and the shorter one applies.
"""

from __future__ import annotations

import msgspec

from meshnode.errors import AppError, MeshTimeout
from meshnode.recovery import Reason

BUILD_TIMEOUT_S = 120.0  # a first run also builds the program, which may involve slow imports
MAX_TIMEOUT_S = 7 * 86400.0


class ProgramTimeouts(msgspec.Struct, frozen=True):
    """A program's declared timeouts. By default the caller sets `timeout_s`, and `build_timeout_s` is 120 s."""

    timeout_s: float | None = None
    build_timeout_s: float | None = None

    def check(self, program: str) -> None:
        """Raise AppError if a timeout is invalid."""
        for name, value in (("timeout_s", self.timeout_s), ("build_timeout_s", self.build_timeout_s)):
            if value is not None and not (isinstance(value, int | float) and 0 < value <= MAX_TIMEOUT_S):
                raise AppError(
                    f"program {program!r}: {name} must be a number of seconds, at most a week, not {value!r}"
                )


UNDECLARED = ProgramTimeouts()


def run_s(given_s: float, declared: ProgramTimeouts) -> float:
    """Return the effective run timeout; `given_s` is the caller's."""
    return given_s if declared.timeout_s is None else min(given_s, declared.timeout_s)


def build_s(given_s: float, declared: ProgramTimeouts) -> float:
    """Return the effective build timeout."""
    return declared.build_timeout_s or max(given_s, BUILD_TIMEOUT_S)


def run_timeout_error(program: str, given_s: float, declared: ProgramTimeouts) -> MeshTimeout:
    """Return the error for a run timeout, naming the setting that applied."""
    seconds = run_s(given_s, declared)
    own = f"its timeout_s in @app.program({program!r})"
    setting = own if seconds == declared.timeout_s else "the caller's task_timeout_s"
    return MeshTimeout(f"program {program!r} ran longer than {seconds:g} s, {setting}")


def build_timeout_error(program: str, given_s: float, declared: ProgramTimeouts) -> AppError:
    """Return the error for a build timeout: an AppError, because every other example would fail too."""
    setting = f"raise build_timeout_s in @app.program({program!r}), or check what blocks its builder"
    message = f"program {program!r} was not built within {build_s(given_s, declared):g} s; {setting}"
    return AppError(message, reason=Reason.BUILD_FAILED)
