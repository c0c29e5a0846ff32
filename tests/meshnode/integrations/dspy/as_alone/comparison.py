"""Runs a program of any shape with plain DSPy and on the mesh, to compare their requests."""

import contextlib
import functools
import http.client
import json

from tests.meshnode.integrations.dspy.as_alone.conftest import TOKEN
from tests.meshnode.integrations.dspy.as_alone.shapes import ROWS, as_in_dspy, build, examples, rows

METRIC = "as_in_dspy"


def requests(vendor):
    return sorted(json.dumps(body, sort_keys=True) for _, body in vendor.take())


def alone(program, name, vendor):
    """Return the score and the requests of plain DSPy."""
    scores = [as_in_dspy(one, program(**one.inputs())) for one in examples(name)]
    return 100 * sum(scores) / ROWS, requests(vendor)


@functools.cache
def unchanged(name, vendor):
    return alone(build(name), name, vendor)


def send(cluster, path, *lines):
    data = "\n".join(map(json.dumps, lines))
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {TOKEN}"}
    with contextlib.closing(http.client.HTTPConnection(cluster.nodes[0].http)) as connection:
        connection.request("POST" if lines else "GET", path, data, headers)
        return json.loads(connection.getresponse().read().splitlines()[-1])


def file_of(name, folder):
    path = folder / "data.jsonl"
    path.write_text("\n".join(map(json.dumps, rows(name))))
    return str(path)
