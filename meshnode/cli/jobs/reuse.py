"""Tells the user which run `--reuse` means, and whether its responses can be replayed, before anything is paid."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import TYPE_CHECKING
from urllib.parse import quote

from channels.text import readable
from meshnode.cli.common.output import print_status
from meshnode.cli.common.warning_output import print_warning
from meshnode.cli.connection.http_client import get, post
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.errors import MeshError

if TYPE_CHECKING:
    from meshnode.jobs.request import Package
    from meshnode.jobs.reuse import Reuse


def print_reuse(reuse: Reuse, lead: str = "") -> None:
    """Name the reused run, and warn if it cannot be replayed. lead: as for `print_warning`."""
    print_status(f"{lead}reusing run {reuse.run} ({reuse.command}){_with_budget(reuse.budget_usd)}")
    print_warning(reuse.warning, lead)


def _with_budget(budget_usd: float | None) -> str:
    return f", which had a budget of {budget_usd:g} USD" if budget_usd else ", which had no budget"


def with_checked_reuse(packed: Package, node: MeshConnection) -> Package:
    """Name the run or sweep that a submission reuses, and return the submission with that run's id."""
    import msgspec

    from meshnode.core.config.vendors import VENDORS
    from meshnode.jobs.reuse import Reuse

    request, run = packed.request, quote(packed.request.reuse or "", safe="", errors="replace")
    given = request.env | request.secrets
    bases = {name: given[name] for vendor in VENDORS.values() for name in vendor.base_variables if name in given}
    try:
        if request.each:
            sweep = get(node, f"/sweeps/{run}")
            print_status(f"reusing {sweep['run']}{_with_budget(sweep['budget'])}")
            return packed
        found = post(node, f"/jobs/{run}/check-reuse", {"folder": readable(os.getcwd()), "variables": bases})
    except MeshError:  # the submission reports the problem
        return packed
    print_reuse(reuse := msgspec.convert(found, Reuse))
    return replace(packed, request=msgspec.structs.replace(request, reuse=reuse.run))
