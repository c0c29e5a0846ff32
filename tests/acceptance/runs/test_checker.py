"""The checker's view of the mock vendor's bill, without a mesh."""

import http.client
import json
import math
import time
from contextlib import closing
from types import SimpleNamespace
from urllib.parse import urlsplit

from tests.acceptance.runs import checker
from tests.acceptance.runs.vendor import Vendor
from tests.acceptance.runs.world import Fault
from tests.support.waiting import wait_until


def test_a_kill_concerns_a_run_whose_only_open_request_it_cuts_off():
    with Vendor() as vendor:
        vendor.hold_after["payer"] = 0
        with closing(http.client.HTTPConnection(urlsplit(vendor.url).netloc)) as connection:
            connection.request("POST", "/v1/chat/completions", json.dumps({"messages": [{"content": "payer 1"}]}))
            wait_until(lambda: vendor.is_holding("payer"), "the request")
            kill = Fault("kill", time.monotonic())
        (charge,) = vendor.bill
        wait_until(lambda: charge.ended_at < math.inf, "the hang-up")
    charge.at -= 2 * checker.DURABLE_S  # it was held for a long time
    later = Fault("kill", charge.ended_at + 2 * checker.DURABLE_S)
    run = SimpleNamespace(payer="payer", submitted_at=charge.at)
    world = SimpleNamespace(runs=[run], vendor=vendor, faults=[kill, later])
    assert checker._faults_of(world, run) == [kill]
