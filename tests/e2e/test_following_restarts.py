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
