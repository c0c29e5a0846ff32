"""A node's output neither blocks it nor grows without limit."""

import os
import socket

import pytest

from meshnode.cli.setup import node_log
from meshnode.core.host.safe_stdout import SafeTextStream


@pytest.mark.parametrize("make", [os.pipe, lambda: [end.detach() for end in socket.socketpair()]])
def test_output_that_nobody_reads_is_dropped_and_counted(make):
    reading, writing = make()
    os.set_blocking(reading, False)
    with open(reading, "rb") as reader, open(writing, "wb"):
        stream = SafeTextStream(writing, timeout_s=0.01)
        for _ in range(100):
            stream.write("x" * 9_999 + "\n")
        dropped = 1_000_000 - len(reader.read())
        stream.write("next\n")
        assert reader.read() == b"\n[meshnode: dropped %d bytes that nobody read]\nnext\n" % dropped


def test_the_log_rotates_under_its_writer_and_its_follower(tmp_path, monkeypatch):
    monkeypatch.setattr(node_log, "ROTATE_BYTES", 8)
    path = tmp_path / "node.log"
    lines = node_log._lines(path, follow=True)
    with path.open("a", buffering=1) as log:
        for line in ("a long first line", "next"):
            print(line, file=log)
            assert next(lines) == line
            node_log.rotate(path)
    assert (path.read_text(), (tmp_path / "node.log.1").read_text()) == ("next\n", "a long first line\n")
