"""Commands that follow a stream outlast a restart of their node."""

import json

import pytest

from tests.docs.pages import ROOT
from tests.support.commands import COMMANDS
from tests.support.waiting import wait_until


@pytest.mark.slow
def test_a_watch_prints_each_change_once_across_restarts(cluster, tmp_path):
    durable = ("--data-dir", str(tmp_path / "data"))
    node = cluster.start("a", app=None, arguments=durable)
    cluster.meshnode("vars", "register", "n", "int", "0")

    def follow(name, *arguments):
        with (tmp_path / name).open("wb") as out, (tmp_path / f"{name}.err").open("wb") as err:
            return COMMANDS.start(name, *arguments, out=out, err=err, env=cluster.environment, cwd=ROOT)

    def wait_for_values(last):
        wait_until(lambda: (tmp_path / "vars").read_text().count("\n") > last, f"the value {last}")
        lines = (tmp_path / "vars").read_text().splitlines()
        assert [json.loads(line)["value"] for line in lines] == list(range(last + 1))

    def is_tapping():
        cluster.meshnode("vars", "register", name := f"of_{node.process.pid}", "int", "0")
        cluster.meshnode("vars", "set", name, "1")
        return name in (tmp_path / "tap").read_text()

    followers = [follow("vars", "watch", "n", "--after", "0", "--json"), follow("tap")]
    try:
        wait_for_values(0)
        wait_until(is_tapping)
        for value, stop in enumerate(("terminate", "kill"), 1):
            getattr(node, stop)()
            node = cluster.start("a", app=None, arguments=durable)
            cluster.meshnode("vars", "set", "n", str(value))
            wait_for_values(value)
        node.kill()
        node = cluster.start("a", app=None)  # without its data, so versions begin again
        wait_until(lambda: "no longer registered" in (tmp_path / "vars.err").read_text())
        cluster.meshnode("vars", "register", "n", "int", "3")
        wait_for_values(3)
        assert (tmp_path / "vars.err").read_text().count("was replaced") == 1
        wait_until(is_tapping)
    finally:
        for follower in followers:
            follower.kill()
            follower.wait()


@pytest.mark.slow
def test_a_current_watch_catches_up_across_restarts(cluster, tmp_path):
    durable = ("--data-dir", str(tmp_path / "data"))
    node = cluster.start("a", app=None, arguments=durable)
    for name in ("same", "n"):
        cluster.meshnode("vars", "register", name, "int", "0")
    cluster.meshnode("vars", "set", "n", "1")
    output = tmp_path / "out"
    expected = []

    def wait_for(*changes):
        expected.extend(changes)
        wait_until(lambda: output.read_text().count("\n") >= len(expected), str(changes))
        printed = map(json.loads, output.read_text().splitlines())
        assert [(one["name"], one["what"], one["value"]) for one in printed] == expected

    with output.open("wb") as out, (tmp_path / "err").open("wb") as err:
        watch = COMMANDS.start(
            "vars", "watch", "--current", "--json", out=out, err=err, env=cluster.environment, cwd=ROOT
        )
    try:
        wait_for(("same", "registered", 0), ("n", "set", 1))
        node.kill()
        node = cluster.start("a", app=None, arguments=durable)
        cluster.meshnode("vars", "set", "n", "2")
        wait_for(("n", "set", 2))
        assert "reconnected" in (tmp_path / "err").read_text()
        node.kill()
        cluster.start("a", app=None)  # without its data
        wait_for(("n", "removed", 2), ("same", "removed", 0))
        cluster.meshnode("vars", "register", "n", "int", "3")
        wait_for(("n", "registered", 3))
    finally:
        watch.kill()
        watch.wait()
