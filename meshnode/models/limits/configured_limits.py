"""Commits the limits in a node's configuration to the replicated ledger."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from consensus.machines.ledger import NONE, Limit, Rules
from meshnode.core.actor import Actor, acting_as
from meshnode.core.audit import audit
from meshnode.core.logs import get_logger
from meshnode.core.task_context import UNKNOWN_USER
from meshnode.errors import InvalidInput, MeshError, NoLeader, Overloaded
from meshnode.mesh import Mesh
from meshnode.models.limits.accounts import format_limits, limit_fields, name_of
from meshnode.models.limits.set_limit import commit_limit
from meshnode.models.limits.user_accounts import DEFAULT, USER
from meshnode.state.replication.steadiness import is_memory_only

log = get_logger("meshnode.models.limits")

BARRIER_S = 5.0


class ConfiguredLimits:
    """The configured limits that wait to be committed. no_leader: returns the error for a mesh without a leader.

    Attributes:
        current: returns all limits in this node's configuration, by account.
    """

    def __init__(self, mesh: Mesh, no_leader: Callable[[], NoLeader]) -> None:
        self._mesh = mesh
        self._no_leader = no_leader
        self.current: Callable[[], Mapping[str, Rules]] = dict
        self._pending: dict[str, Rules] = {}
        self._jumped_from = 0
        self._audited: dict[str, Rules] = {}  # concurrent requests may all commit a limit, but only one logs it

    @property
    def pending(self) -> dict[str, Rules]:
        """The limits to commit, by account. Each snapshot is checked, because that of a restore may lack some."""
        machine = self._mesh.state.machine
        if machine.jumped_from != self._jumped_from:
            self._jumped_from = machine.jumped_from
            for account, rules in self.current().items():
                known = machine.ledger.get(account)
                if known is None or known.configured != rules:
                    self.add(account, rules, is_known=False)
        return self._pending

    def add(self, account: str, rules: Rules, is_known: bool) -> None:
        """Queue configured limits to be committed. Affected requests wait for the commit.

        is_known: the account had configured limits before, which may need to be removed.
        """
        if rules != NONE or is_known:
            self._pending[account] = rules
            self._audited.pop(account, None)

    def lacks(self, account: str, rules: Rules) -> bool:
        """Return whether these configured limits are missing from the ledger."""
        known = self._mesh.state.machine.ledger.get(account)
        return rules != NONE and (known is None or known.configured == NONE)

    def uncommitted(self, accounts: Sequence[str]) -> list[str]:
        """Return the configured accounts that apply to these, and are not in the ledger yet."""
        if not self.pending:
            return []
        users = {name for one in accounts if one.startswith(USER) for name in (one.lower(), DEFAULT)}
        is_unknown = USER + UNKNOWN_USER in users
        return [
            one
            for one in self.pending
            if one in accounts or one.lower() in users or (is_unknown and one.startswith(USER))
        ]

    async def commit(self, account: str) -> None:
        """Commit an account's pending limits. Raises InvalidInput, NoLeader or Overloaded."""
        rules = self.pending[account]
        try:
            await self._mesh.state.barrier("linearizable", BARRIER_S)
            known = self._mesh.state.machine.ledger.get(account)
            if self.pending.get(account) == rules != (NONE if known is None else known.configured):
                await commit_limit(self._mesh.state, Limit(account, rules, "configuration"))
                self._log_commit(account, rules)
                # Wait for the local replica to apply the limit, or requests could bypass it.
                await self._mesh.state.barrier("linearizable", BARRIER_S)
        except MeshError as error:
            why = f"cannot commit the limit of {name_of(account)}: {error}"
            if isinstance(error, InvalidInput):
                raise InvalidInput(why) from None
            if self._mesh.state.freshness.level != "current":
                raise self._no_leader() from None
            raise Overloaded(why, retry_after_s=error.retry_after_s or 5.0) from None
        if self.pending.get(account) == rules:  # otherwise a reload has changed it meanwhile
            del self.pending[account]

    def _log_commit(self, account: str, rules: Rules) -> None:
        if self._audited.get(account) != rules:
            self._audited[account] = rules
            log.info("limit committed", account=account, limits=format_limits(rules))
            if rules.money and is_memory_only(self._mesh.members()):
                log.warning("no voter has a --data-dir, so a budget's spend is lost if all nodes stop", account=account)
            with acting_as(Actor("configuration")):
                audit("limit.remove" if rules == NONE else "limit.set", target=account, **limit_fields(rules))
