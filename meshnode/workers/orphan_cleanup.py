"""Kills the descendants of workers when their node dies.

Workers die with the node (PR_SET_PDEATHSIG), but their children do not. So the node writes each worker's process group
to a small shell. When the pipe closes, the shell kills those groups and runs `process_tree` for processes that left
them. The shell has its own group, out of reach of Ctrl-C, and ignores a SIGTERM sent to the node's cgroup.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys

from channels import forks
from meshnode.workers import process_tree

# -P instead of -I, because psutil may be installed for the user or on PYTHONPATH.
_SCRIPT = r"""
trap "" TERM
groups=" "
while read -r verb group; do
    case $verb in
        +) groups="$groups$group " ;;
        -) groups="${groups%% $group *} ${groups#* $group }" ;;
        .) exit 0 ;;
    esac
done
for group in $groups; do kill -s KILL -- "-$group" 2>/dev/null; done
exec "$0" -P "$1" "$2"
"""


class OrphanReaper:
    """The cleanup shell for workers whose marks start with `mark`. Does nothing if there is no shell."""

    def __init__(self, mark: str) -> None:
        self._shell: subprocess.Popen[bytes] | None = None
        with contextlib.suppress(OSError):
            self._shell = subprocess.Popen(
                ["/bin/sh", "-c", _SCRIPT, sys.executable, process_tree.__file__, mark],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            assert self._shell.stdin is not None
            forks.own(self._shell.stdin)  # the shell waits for this pipe to close

    def add(self, group: int) -> None:
        """Kill this process group when the node dies."""
        self._send(f"+ {group}\n")

    def remove(self, group: int) -> None:
        """Stop tracking a process group."""
        self._send(f"- {group}\n")

    def close(self) -> None:
        """Stop the shell without killing anything."""
        self._send(".\n")
        if self._shell is not None and self._shell.stdin is not None:
            with contextlib.suppress(OSError):
                self._shell.stdin.close()
            self._shell.wait()
            self._shell = None

    def _send(self, line: str) -> None:
        if self._shell is not None and self._shell.stdin is not None:
            with contextlib.suppress(OSError):  # it was killed; workers still die with the node
                self._shell.stdin.write(line.encode())
                self._shell.stdin.flush()
