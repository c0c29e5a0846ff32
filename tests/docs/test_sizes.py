"""The table of caps agrees with the constants."""

import re
from importlib import import_module

from tests.docs.pages import ROOT

#: The module and the constants of each row.
ROWS = """
meshnode.shipping.project MAX_PROJECT_FILES MAX_PROJECT_BYTES
meshnode.shipping.bundle MAX_FILES MAX_BYTES
meshnode.jobs.request MAX_ARGUMENT_BYTES
meshnode.jobs.process MAX_PROCESSES RESERVE_BYTES GRACE_S
meshnode.jobs.changes MAX_FILES MAX_BYTES
meshnode.detached.inputs MAX_INPUT_BYTES MAX_ITEM_BYTES
consensus.machines.runs MAX_UNFINISHED MAX_UNFINISHED_MEMBERS
meshnode.jobs.sweeps.grid MAX_MEMBERS
consensus.machines.variables MAX_VARIABLES MAX_TOTAL_BYTES
meshnode.state.json_values MAX_JSON_BYTES MAX_DEPTH
consensus.machines.values MAX_NAME_LENGTH MAX_METADATA_KEYS MAX_METADATA_LENGTH
consensus.machines.promotions MAX_STATE_BYTES MAX_VERSIONS MAX_HISTORY
meshnode.optimization.demos.round_spec MAX_EXAMPLE_BYTES
consensus.machines.api_keys MAX_KEYS
meshnode.gateway.app MAX_BODY
"""
UNITS = {"": 1, "s": 1, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30}


def test_caps_are_the_constants():
    table = (ROOT / "docs/sizes.md").read_text().partition("|---|---|\n")[2].partition("\n\n")[0]
    for row, source in zip(table.splitlines(), ROWS.strip().splitlines(), strict=True):
        module, *names = source.split()
        caps = re.findall(r"(\d+) ?(\w*)", row.split("|")[2].replace(",", ""))
        assert [int(n) * UNITS[unit] for n, unit in caps] == [getattr(import_module(module), one) for one in names], row
