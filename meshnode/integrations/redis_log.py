"""A Redis or Valkey state backend: implements `meshnode.state.backends.log_protocol.Log` on two keys.

    {PREFIX}:log     a stream: an entry's id is its index (`5-0`); its fields are mark (a chained hash) and data
    {PREFIX}:state   a hash: home (backend id), the newest index and mark, and the snapshot at kept and kept_mark

Each operation is one atomic script, so entries, position and snapshot stay consistent even if a response is lost. The
marks reveal data that Redis lost (the last second of its append-only file, or replication lag); see
`meshnode.state.backends.log_backed_state` for recovery.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
import ssl
from collections.abc import Awaitable, Sequence
from typing import Any

import redis.asyncio as redis
from redis import exceptions
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from meshnode.core.config.state_url import StateBackendUrl
from meshnode.errors import ConfigError, MeshError, Overloaded
from meshnode.state.backends.log_protocol import (
    BackendSnapshot,
    BackendUnavailable,
    Entry,
    Log,
    LogDiverged,
    LogPage,
    LogPosition,
)

RESPONSE_TIMEOUT_S = 5.0  # per response; must exceed WAIT_MS
WAIT_MS = 2000  # interval between checks of the server's role
CONNECT_S = 3.0

# Redis treats a script as one command on the keys passed to it.
_EXCHANGE = """
local newest = redis.call('HMGET', KEYS[2], 'index', 'mark', 'kept', 'kept_mark')
if not newest[1] then return false end
local index, mark = tonumber(newest[1]), newest[2]
local at, at_mark, above = tonumber(ARGV[1]), ARGV[2], tonumber(ARGV[3])
local known = at == index and mark or at == tonumber(newest[3]) and newest[4]
if not known then
  local found = redis.call('XRANGE', KEYS[1], ARGV[1], ARGV[1])[1]
  known = found and found[2][2]
end
if known ~= at_mark then return false end
local first = math.max(index, above) + 1
for place = 4, #ARGV do
  index = math.max(index, above) + 1
  mark = string.sub(redis.sha1hex(mark .. ARGV[place]), 1, 16)
  redis.call('XADD', KEYS[1], string.format('%.0f-0', index), 'mark', mark, 'data', ARGV[place])
end
if #ARGV >= 4 then redis.call('HSET', KEYS[2], 'index', string.format('%.0f', index), 'mark', mark) end
local entries, size, from = {}, 0, '(' .. ARGV[1] .. '-0'
while size < 4194304 do
  local some = redis.call('XRANGE', KEYS[1], from, '+', 'COUNT', 200)
  for _, entry in ipairs(some) do
    entries[#entries + 1] = {entry[1], entry[2][2], entry[2][4]}
    size = size + #entry[2][4]
    from = '(' .. entry[1]
  end
  if #some < 200 then break end
end
return {index, first, tonumber(newest[3]), entries}
"""
# Trim only up to the previous snapshot, so that slightly lagging readers can catch up.
_KEEP = """
local newest = redis.call('HMGET', KEYS[2], 'index', 'mark', 'kept')
if not newest[1] or tonumber(newest[3]) >= tonumber(ARGV[1]) then return 0 end
local known = newest[1] == ARGV[1] and newest[2]
if not known then
  local found = redis.call('XRANGE', KEYS[1], ARGV[1], ARGV[1])[1]
  known = found and found[2][2]
end
if known ~= ARGV[2] then return 0 end
redis.call('HSET', KEYS[2], 'kept', ARGV[1], 'kept_mark', ARGV[2], 'snapshot', ARGV[3])
redis.call('XTRIM', KEYS[1], 'MINID', newest[3])
return 1
"""
_BEGIN = """
local newest = redis.call('HMGET', KEYS[2], 'index', 'mark')
if (newest[1] or '') ~= ARGV[1] or (newest[2] or '') ~= ARGV[2] then return 0 end
redis.call('DEL', KEYS[1], KEYS[2])
redis.call('HSET', KEYS[2], 'home', ARGV[3], 'index', ARGV[4], 'mark', ARGV[5], 'kept', ARGV[4], 'kept_mark', ARGV[5],
  'snapshot', ARGV[6])
return 1
"""
_DIGESTS = {one: hashlib.sha1(one.encode(), usedforsecurity=False).hexdigest() for one in (_EXCHANGE, _KEEP, _BEGIN)}
_QUOTED = re.compile(r"'\w+'")
_FIELDS = ("home", "index", "mark", "kept", "kept_mark", "snapshot")


class RedisLog(Log):
    """A log in Redis, with one connection for commands and one for blocking reads. Both reconnect on demand."""

    def __init__(self, url: StateBackendUrl) -> None:
        """Raises ConfigError for an unknown URL option."""
        self.name = url.name
        self._keys = (f"{{{url.prefix}}}:log", f"{{{url.prefix}}}:state")
        self._commands, self._waiting = _client(url.server), _client(url.server)
        self._was_reached = False
        self._unsupported: set[str] = set()  # administrative commands that the server has rejected

    async def exchange(self, at: LogPosition, entries: Sequence[bytes], *, above: int = 0) -> LogPage:
        """Append entries and return those after `at`."""
        await self._connected(self._commands)
        found = await self._execute(self._run_script(_EXCHANGE, at.index, at.mark, above, *entries))
        if found is None:
            raise LogDiverged
        newest, first, kept, rows = found
        page = [
            Entry(LogPosition(int(entry_id.partition(b"-")[0]), mark.decode()), data) for entry_id, mark, data in rows
        ]
        return LogPage(page, newest, first, kept)

    async def load(self) -> BackendSnapshot | None:
        """Return the snapshot and newest position, or None if the log does not exist."""
        await self._connected(self._commands)
        found = await self._execute(self._commands.hmget(self._keys[1], _FIELDS))
        if found[0] is None:
            return None
        home, index, mark, kept, kept_mark, snapshot = found
        return BackendSnapshot(
            home.decode(), LogPosition(int(kept), kept_mark.decode()), LogPosition(int(index), mark.decode()), snapshot
        )

    async def keep(self, at: LogPosition, snapshot: bytes) -> None:
        """Store a snapshot and trim old entries."""
        await self._connected(self._commands)
        await self._execute(self._run_script(_KEEP, at.index, at.mark, snapshot))

    async def begin(self, instead_of: LogPosition | None, whole: BackendSnapshot) -> bool:
        """Create or replace the log, if it is still at `instead_of`."""
        await self._connected(self._commands)
        present = ("", "") if instead_of is None else (instead_of.index, instead_of.mark)
        begun = (*present, whole.home, whole.at.index, whole.at.mark, whole.snapshot)
        return bool(await self._execute(self._run_script(_BEGIN, *begun)))

    async def wait(self, index: int) -> int:
        """Wait for an entry after `index` and return its index, or 0 on timeout."""
        await self._connected(self._waiting)
        found = await self._execute(self._waiting.xread({self._keys[0]: f"{index}-0"}, count=1, block=WAIT_MS))
        if not found:
            await self._check_role(self._waiting)  # the primary may have been demoted
            return 0
        ((_, ((entry_id, _),)),) = found
        return int(entry_id.partition(b"-")[0])

    async def close(self) -> None:
        """Close both connections."""
        await self._commands.aclose()
        await self._waiting.aclose()

    async def _connected(self, client: Any) -> None:
        """Connect if necessary. A failure here means that the command was not sent."""
        connection = client.connection
        if connection is not None and connection.is_connected:
            return
        try:
            async with asyncio.timeout(CONNECT_S):
                await client.initialize()
                await client.connection.connect()
                self._unsupported.clear()  # after a failover this is another server
                await self._optional(client, "CLIENT SETNAME", "meshnode")
                await self._check_role(client)
            self._was_reached = True
        except TimeoutError:
            why = (
                "it does not answer; is TLS enabled on that port?"
                if self.name.startswith(_TLS)
                else "it does not answer"
            )
            raise BackendUnavailable(why, is_sure=True) from None
        except (exceptions.RedisError, OSError) as error:
            tls_error = _tls_error(error, self.name, was_reached=self._was_reached)
            raise tls_error or _translate_error(error, self.name, is_sure=True) from None

    async def _optional(self, client: Any, command: str, *args: str) -> Any:
        """Run a command that managed services remove and ACLs deny. Returns None if it is unavailable."""
        if command in self._unsupported:
            return None
        try:
            return await client.execute_command(command, *args)
        except exceptions.ResponseError as error:
            # Every service words its rejection differently, so anything but a known transient error counts as one.
            if not isinstance(_translate_error(error, self.name, is_sure=True), ConfigError):
                raise
            self._unsupported.add(command)
            return None

    async def _run_script(self, script: str, *args: bytes | str | int) -> Any:
        client, digest, args = self._commands, _DIGESTS[script], (len(self._keys), *self._keys, *args)
        try:
            return await client.evalsha(digest, *args)
        except exceptions.NoScriptError:
            if await self._optional(client, "SCRIPT LOAD", script) is None:
                return await client.eval(script, *args)  # also caches the script
            return await client.evalsha(digest, *args)

    async def _is_replica(self, client: Any) -> bool:
        """False if the server has neither ROLE nor INFO: a replica is then detected when it rejects a write."""
        if role := await self._optional(client, "ROLE"):
            return role[0] in (b"slave", "slave")
        info = await self._optional(client, "INFO", "replication")
        return bool(info and info.get("role") == "slave")

    async def _check_role(self, client: Any) -> None:
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                is_replica = await self._is_replica(client)
        except TimeoutError:
            raise BackendUnavailable("it does not answer", is_sure=True) from None
        except (exceptions.RedisError, OSError) as error:
            raise _translate_error(error, self.name, is_sure=True) from None
        if is_replica:
            await self._disconnect()
            raise BackendUnavailable(_REPLICA, is_sure=True)

    async def _disconnect(self) -> None:
        """Disconnect both clients, because a replica would keep serving stale data."""
        for client in (self._commands, self._waiting):
            if client.connection is not None:
                await client.connection.disconnect()

    async def _execute(self, request: Awaitable[Any]) -> Any:
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                return await request
        except TimeoutError:  # redis-py closed the connection, so a late response cannot be mismatched
            raise BackendUnavailable("it does not answer", is_sure=False) from None
        except (exceptions.RedisError, OSError) as error:
            ours = _translate_error(error, self.name, is_sure=False)
            if str(ours) == _REPLICA:
                await self._disconnect()
            raise ours from None


def open_redis(url: StateBackendUrl) -> RedisLog:
    """Create a Redis log that connects on first use. Raises ConfigError for invalid options."""
    try:
        return RedisLog(url)
    except (TypeError, ValueError, exceptions.RedisError) as error:
        raise ConfigError(
            f"{url.name}: its options are invalid ({type(error).__name__}); see redis-py's `from_url`"
        ) from None


def _client(server: str) -> Any:
    # Only the caller knows what is safe to retry, and how long to wait.
    try:
        client = redis.Redis.from_url(
            server,
            single_connection_client=True,
            socket_timeout=None,
            retry=Retry(NoBackoff(), 0),
            protocol=2,
        )
        client.connection_pool.make_connection()  # validates the URL options without connecting
    except (TypeError, ValueError) as error:
        named = _QUOTED.search(str(error))
        what = f"the option {named[0]}" if named else "an option"
        raise ConfigError(
            f"{what} in the URL is unknown or has an invalid value; use prefix or a redis-py option"
        ) from None
    return client


_TLS = "rediss:"
_OTHER_HOST = (62, 64)  # OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH and …_IP_ADDRESS_MISMATCH
_REPLICA = "it is a replica and read-only; use the primary's address"
#: Error class or code -> (message, whether the error is transient).
_MEANINGS: dict[type[Exception] | str, tuple[str, bool]] = {
    exceptions.ReadOnlyError: (_REPLICA, True),
    exceptions.BusyLoadingError: ("it is loading its data", True),
    exceptions.MasterDownError: ("it is a replica without its primary", True),
    exceptions.ClusterDownError: ("its cluster is down", True),
    "UNBLOCKED": (_REPLICA, True),
    "BUSY": ("it is busy with a script; see SCRIPT KILL", True),
    "MISCONF": ("it can't save to its disk, so it rejects writes; see its log", True),
    "NOREPLICAS": ("it has too few replicas to accept writes", True),
    "WRONGTYPE": ("its keys hold other data; choose different keys with ?prefix=NAME", False),
    exceptions.MovedError: ("another cluster node holds these keys; use that node's address", False),
    exceptions.NoPermissionError: ("this user may not run EVALSHA, SCRIPT LOAD, HMGET or XREAD on these keys", False),
    exceptions.AuthenticationError: ("it rejected these credentials; check user and password in the URL", False),
    exceptions.AuthorizationError: ("it rejected these credentials; check user and password in the URL", False),
}


def _tls_error(error: Exception, name: str, *, was_reached: bool) -> BackendUnavailable | MeshError | None:
    """Explain a TLS connection failure, or return None for any other error."""
    cause = error.__cause__ or error.__context__
    if isinstance(cause, ssl.SSLCertVerificationError):
        why = cause.verify_message.rstrip(".")
        is_other = cause.verify_code in _OTHER_HOST
        then = (
            "use a host name listed in the certificate"
            if is_other
            else "pass the CA certificate with ?ssl_ca_certs=FILE"
        )
        return ConfigError(f"{name}: its certificate is not trusted ({why}); {then}")
    if name.startswith(_TLS) and isinstance(cause, FileNotFoundError | PermissionError | ssl.SSLError):
        return ConfigError(
            f"{name}: TLS setup failed ({cause.strerror}); check the certificate and key files in the URL"
        )
    if isinstance(cause, ConnectionResetError) and not name.startswith(_TLS) and not was_reached:
        return BackendUnavailable("it closed the connection immediately; if it uses TLS, write rediss://", is_sure=True)
    return None


def _translate_error(error: Exception, name: str, *, is_sure: bool) -> BackendUnavailable | MeshError:
    """Translate a Redis error. Its message is dropped, because it may quote the data sent."""
    message = str(error)
    code = getattr(error, "status_code", None) or message.partition(" ")[0]
    if isinstance(error, exceptions.OutOfMemoryError) or code == "OOM":
        return Overloaded(f"{name} is full (maxmemory): raise the limit or unregister variables; nothing was written")
    for sign, (why, is_transient) in _MEANINGS.items():
        if sign == code if isinstance(sign, str) else isinstance(error, sign):
            return BackendUnavailable(why, is_sure=True) if is_transient else ConfigError(f"{name}: {why}")
    if isinstance(error, exceptions.ResponseError):
        what = "has no such database" if "DB index" in message else f"rejected the command ({code})"
        return ConfigError(f"{name}: it {what}; it must be Redis 6.2 or newer, or Valkey")
    if isinstance(error, exceptions.TimeoutError):
        return BackendUnavailable("it does not answer", is_sure=is_sure)
    return BackendUnavailable("it can't be reached; is it running, and is this its address?", is_sure=is_sure)
