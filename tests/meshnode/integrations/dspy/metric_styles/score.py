"""Prints the styles that give the right scores on each source, with the release that is on the module path.

Its node and this client are separate processes, and only the node has the app.
"""

import json
import sys
from pathlib import Path

import meshnode

from .program import RIGHT_SCORES, SOURCES, data_of
from .styles import STYLES


def scores_of(result):
    return [row.score for row in result.results]


def working_styles(mesh, source):
    data, _ = data_of(source, Path())
    return [name for name in STYLES if scores_of(mesh.evaluate("read", data, metric=name, keep=False)) == RIGHT_SCORES]


if __name__ == "__main__":
    with meshnode.connect(sys.argv[1]) as mesh:
        print(json.dumps({source: working_styles(mesh, source) for source in SOURCES}))
