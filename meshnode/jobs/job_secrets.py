"""Encrypts a job's secrets with a key derived from the mesh key, and erases them when the job has ended.

A secret in the job's arguments, variables or input is one of them. The stored spec then has a placeholder, and lists
`ARGUMENTS` among its secrets.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from consensus.machines.runs import UNFINISHED
from meshnode.cluster.security.keyring import KeyRing
from meshnode.core.logs import get_logger
from meshnode.core.text.redaction import HIDDEN, hide_in_arguments
from meshnode.detached.local_store import LocalStore
from meshnode.errors import InvalidInput, MeshError
from meshnode.jobs.parts import KIND, SECRETS, JobSpec
from meshnode.jobs.sweeps.grid import hide_in_values
from meshnode.mesh import Mesh
from meshnode.shipping.sealing import decrypt, encrypt
from meshnode.storage.copies import Part

log = get_logger("meshnode.jobs")

SWEEP_S = 1.0
ARGUMENTS = "(arguments)"  # no variable can have this name
SEALED_ARGUMENTS_LEVEL = 5  # the protocol level from which hosts can open them


class _Arguments(msgspec.Struct, frozen=True):
    """The original fields of a `JobSpec`."""

    command: list[str]
    env: dict[str, str]
    stdin: str
    hidden: list[str] = []


def redact(spec: JobSpec) -> JobSpec:
    """Return a spec with placeholders for its secrets."""
    secrets = spec.argument_secrets
    command = hide_in_arguments(spec.command, secrets)
    env = hide_in_values(spec.env, secrets)
    [stdin] = hide_in_arguments([spec.stdin], secrets)
    if (command, env, stdin) == (spec.command, spec.env, spec.stdin):
        return replace(spec, hidden=msgspec.UNSET)
    original = "\0".join([*spec.command, *spec.env.values(), spec.stdin])
    shown = "\0".join([*command, *env.values(), stdin])
    values = hide_in_values(spec.values, secrets)
    for name, value in values.items():
        if value in original and value not in shown:  # a short password, or a part of a secret
            values[name] = HIDDEN
    names = [*spec.secrets, ARGUMENTS]
    return replace(spec, command=command, env=env, stdin=stdin, values=values, secrets=names, hidden=msgspec.UNSET)


def seal(ring: KeyRing, run_id: str, spec: JobSpec, variables: Mapping[str, str]) -> tuple[JobSpec, Part | None]:
    """Return the spec to store, and the part that holds the job's secrets if it has any. variables: the secret ones."""
    stored = redact(spec)
    if not stored.secrets:
        return stored, None
    secrets = dict(variables)
    if ARGUMENTS in stored.secrets:
        arguments = _Arguments(spec.command, spec.env, spec.stdin, spec.hidden or [])
        secrets[ARGUMENTS] = msgspec.json.encode(arguments).decode()
    return stored, Part(SECRETS, encrypt(ring, _binding(run_id, stored), msgspec.json.encode(secrets)))


def unseal(ring: KeyRing | None, run_id: str, spec: JobSpec, data: bytes | None) -> tuple[JobSpec, dict[str, str]]:
    """Undo `seal`, given the part's data. Raises InvalidInput if it was erased, or if its key was removed."""
    if not spec.secrets:
        return spec, {}
    again = f"submit it again with `--reuse {run_id}`"
    if data is None:
        raise InvalidInput(f"the job's secrets were deleted when it ended; {again}")
    opened = decrypt(ring, _binding(run_id, spec), data, "the job's secrets", again)
    variables = msgspec.json.decode(opened, type=dict[str, str])
    if ARGUMENTS in variables:
        given = msgspec.json.decode(variables.pop(ARGUMENTS), type=_Arguments)
        spec = replace(spec, command=given.command, env=spec.env | given.env, stdin=given.stdin, hidden=given.hidden)
    return spec, variables


def _binding(run_id: str, spec: JobSpec) -> str:
    """Return what the ciphertext is bound to. 0.9.0 would run the placeholders, so it must fail to decrypt them."""
    return run_id + ARGUMENTS if ARGUMENTS in spec.secrets else run_id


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
