"""Encrypts a job's secrets with a key derived from the mesh key, and erases them when the job has ended."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping

import msgspec
import structlog
from cryptography.exceptions import InvalidTag

from consensus.machines.runs import UNFINISHED
from meshnode.cluster.security.keyfile import ID_BYTES
from meshnode.cluster.security.keyring import KeyRing
from meshnode.detached.local_store import LocalStore
from meshnode.errors import InvalidInput, MeshError
from meshnode.jobs.parts import KIND, SECRETS
from meshnode.mesh import Mesh
from meshnode.storage.copies import Part

log = structlog.get_logger("meshnode.jobs")

NONCE_BYTES = 12
SWEEP_S = 1.0


def seal(ring: KeyRing, run_id: str, secrets: Mapping[str, str]) -> Part:
    """Return the part that holds a job's secrets: key id, nonce and ciphertext, bound to the run."""
    key, nonce = ring.primary, os.urandom(NONCE_BYTES)
    sealed = key.storage_cipher().encrypt(nonce, msgspec.json.encode(secrets), run_id.encode())
    return Part(SECRETS, key.short + nonce + sealed)


def unseal(ring: KeyRing | None, run_id: str, data: bytes | None) -> dict[str, str]:
    """Decrypt the result of `seal`. Raises InvalidInput if it was erased, or if its key was removed."""
    again = f"submit it again with `--reuse {run_id}`"
    if data is None:
        raise InvalidInput(f"the job's secrets were deleted when it ended; {again}")
    key = None if ring is None else ring.get(data[:ID_BYTES])
    if key is None:
        raise InvalidInput(f"the mesh key that encrypted the job's secrets was removed; {again}")
    nonce, sealed = data[ID_BYTES : ID_BYTES + NONCE_BYTES], data[ID_BYTES + NONCE_BYTES :]
    try:
        return msgspec.json.decode(key.storage_cipher().decrypt(nonce, sealed, run_id.encode()), type=dict[str, str])
    except InvalidTag:
        raise InvalidInput(f"the job's stored secrets are damaged; {again}") from None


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
