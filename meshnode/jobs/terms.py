"""The terms on which a job's model requests are sent."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, TypeAlias

import msgspec
from msgspec.structs import replace

from consensus.machines.runs import RunRecord
from meshnode.core.task_context import UNKNOWN_USER
from meshnode.detached.chunks import Read, read_part
from meshnode.detached.copy_writer import write_to_inactive
from meshnode.detached.local_store import LocalStore
from meshnode.errors import InvalidInput
from meshnode.mesh import Mesh
from meshnode.models.request_types import Call, with_changes
from meshnode.storage.copies import Delta, Part
from meshnode.storage.runs import user_in

PRICES_PART = 150  # see `parts`

#: Dollars per million input and output tokens, by model.
Prices: TypeAlias = Mapping[str, tuple[float, float]]
_Usd: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=1e6)]
_Name: TypeAlias = Annotated[str, msgspec.Meta(pattern=r"^[^\s\ud800-\udfff]{1,256}$")]
_CheckedPrices: TypeAlias = Annotated[dict[_Name, tuple[_Usd, _Usd]], msgspec.Meta(max_length=64)]


@dataclass(frozen=True)
class JobTerms:
    """by: the job's submitter, as USER@HOST. That user's limits apply. prices: for models that have none."""

    by: str = ""
    prices: Prices = field(default_factory=dict)

    def apply(self, call: Call) -> Call:
        """Return a request of the job under these terms. Its body is unchanged."""
        user = user_in(self.by) if call.origin.user in ("", UNKNOWN_USER) else call.origin.user
        return with_changes(call, origin=replace(call.origin, user=user), is_job=True, price=self._price(call.model))

    def _price(self, model: str) -> tuple[float, float] | None:
        """A script's name for a model may have a prefix that the request lacks, as in "openai/NAME"."""
        prefixed = (
            price for name, price in self.prices.items() if name.endswith(f"/{model}") or model.endswith(f"/{name}")
        )
        return self.prices.get(model) or next(prefixed, None)


def checked_prices(prices: Prices) -> dict[str, tuple[float, float]]:
    """Return prices in their stored form. Raises InvalidInput."""
    try:
        return msgspec.convert(prices, _CheckedPrices)
    except msgspec.ValidationError:
        raise InvalidInput(
            "prices: give up to 64 models, each with its USD per million input and output tokens, from 0 to a million"
        ) from None


async def read_prices(read: Read) -> dict[str, tuple[float, float]]:
    """Return the prices that a job's user has supplied. Raises StorageError or Unreachable."""
    return msgspec.json.decode(await read_part(read, PRICES_PART) or b"{}", type=dict[str, tuple[float, float]])


def prices_part(prices: Prices) -> Part:
    """Return the stored form of a job's prices. Raises InvalidInput."""
    return Part(PRICES_PART, msgspec.json.encode(checked_prices(prices)))


async def write_prices(mesh: Mesh, record: RunRecord, prices: Prices) -> None:
    """Replace the prices of a job; see `write_to_inactive`. If a copy lacks them, the job only pauses again."""
    await write_to_inactive(mesh, record, Delta(parts=[prices_part(prices)]))


async def stored_terms(store: LocalStore, run_id: str) -> JobTerms:
    """Read a job's terms from this node's copy. Raises StorageError."""
    run = await store.call(lambda copies: copies.load_run(run_id))
    return JobTerms(run.settings.get("by", ""), await read_prices(partial(store.read, run_id)))
