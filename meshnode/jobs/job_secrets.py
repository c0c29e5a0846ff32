"""Encrypts a job's secrets with a key derived from the mesh key, and erases them when the job has ended."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import msgspec

from consensus.machines.runs import UNFINISHED
from meshnode.cluster.security.keyring import KeyRing
from meshnode.core.logs import get_logger
from meshnode.detached.local_store import LocalStore
from meshnode.errors import InvalidInput, MeshError
from meshnode.jobs.parts import KIND, SECRETS
from meshnode.mesh import Mesh
from meshnode.shipping.sealing import decrypt, encrypt
from meshnode.storage.copies import Part

log = get_logger("meshnode.jobs")

SWEEP_S = 1.0


def seal(ring: KeyRing, run_id: str, secrets: Mapping[str, str]) -> Part:
    """Return the part that holds a job's secrets: key id, nonce and ciphertext, bound to the run."""
    return Part(SECRETS, encrypt(ring, run_id, msgspec.json.encode(secrets)))


def unseal(ring: KeyRing | None, run_id: str, data: bytes | None) -> dict[str, str]:
    """Decrypt the result of `seal`. Raises InvalidInput if it was erased, or if its key was removed."""
    again = f"submit it again with `--reuse {run_id}`"
    if data is None:
        raise InvalidInput(f"the job's secrets were deleted when it ended; {again}")
    return msgspec.json.decode(decrypt(ring, run_id, data, "the job's secrets", again), type=dict[str, str])


async def erase_secrets(store: LocalStore, run_id: str) -> None:
    """Erase a job's secrets from this node's copy."""
    await store.call(lambda copies: copies.erase_part(run_id, SECRETS))


async def erase_secrets_of_ended_jobs(mesh: Mesh, store: LocalStore) -> None:
    """Erase this node's copies of the secrets of jobs that have ended, until cancelled.

    Each holder does this itself, because a job can end while it has no owner, or while a holder is down.
    """
    erased: set[tuple[str, int]] = set()
    seen = None
    while True:
        await asyncio.sleep(SWEEP_S)
        records = mesh.state.machine.runs
        if seen is (revision := records.revision):
            continue
        ended = {(one.run_id, one.epoch) for one in records if one.spec.kind == KIND and one.status not in UNFINISHED}
        try:
            if ended - erased and await store.may_have_copies():
                for run_id, _ in ended - erased:
                    await erase_secrets(store, run_id)
                erased = ended
            seen = revision
        except MeshError as error:
            log.debug("cannot erase the secrets of ended jobs", error=str(error))
