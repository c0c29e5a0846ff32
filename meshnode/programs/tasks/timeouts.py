"""How long a program may be built and may run, and what is said of one that took longer.

An app declares both for each program; who asks for a run also says how long it may take, and the shorter time counts.
"""

from __future__ import annotations

import msgspec

from meshnode.errors import AppError, MeshTimeout

BUILD_TIMEOUT_S = 120.0  # a first run also builds the program, which may import much
LONGEST_S = 7 * 86400.0


class Declared(msgspec.Struct, frozen=True):
    """What an app says of one program. timeout_s: None leaves it to the caller; build_timeout_s: None is 120 s."""

    timeout_s: float | None = None
    build_timeout_s: float | None = None

    def check(self, program: str) -> None:
        """Raise AppError for what is no time."""
        for name, value in (("timeout_s", self.timeout_s), ("build_timeout_s", self.build_timeout_s)):
            if value is not None and not (isinstance(value, int | float) and 0 < value <= LONGEST_S):
                raise AppError(f"program {program!r}: {name} is a number of seconds, at most a week, not {value!r}")


UNDECLARED = Declared()


def run_s(given_s: float, declared: Declared) -> float:
    """How long one run may take of a program that is built. given_s: what the caller allows."""
    return given_s if declared.timeout_s is None else min(given_s, declared.timeout_s)


def build_s(given_s: float, declared: Declared) -> float:
    """How long its first run may wait for the program to be built."""
    return declared.build_timeout_s or max(given_s, BUILD_TIMEOUT_S)


def ran_late(program: str, given_s: float, declared: Declared) -> MeshTimeout:
    """What is said when a run took longer; names the setting."""
    seconds = run_s(given_s, declared)
    own = f"its timeout_s in @app.program({program!r})"
    setting = own if seconds == declared.timeout_s else "the task_timeout_s it was given"
    return MeshTimeout(f"program {program!r} ran longer than {seconds:g} s, {setting}")


def built_late(program: str, given_s: float, declared: Declared) -> AppError:
    """What is said when building took longer: no other example would fare better, so it is no timeout."""
    setting = f"give it more by build_timeout_s in @app.program({program!r}), or see what its builder waits for"
    return AppError(f"program {program!r} was not built within {build_s(given_s, declared):g} s; {setting}")
