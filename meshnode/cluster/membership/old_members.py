"""Refuses members that are older than the previous release, because they would ignore budgets and other rules.

Such a member can enter through a seed of the previous release, so a check at the join is not enough. It stays in the
member table, which has to agree with that seed's. Every layer above sees it as dead, so it gets no work, no copies and
no vote. Its requests are answered with the remedy.
"""

from __future__ import annotations

from msgspec.structs import replace

from meshnode.cluster.membership.messages import Record
from meshnode.cluster.membership.release_info import PREVIOUS_RELEASE, TAG, is_too_old, parse_release_info
from meshnode.core.logs import get_logger
from meshnode.mesh import Member, MemberChange

log = get_logger("meshnode.membership")


class OldMembers:
    """Judges members against this node's record. `refused` has the reason for each one that is running, by node id."""

    def __init__(self, me: Record) -> None:
        self.own_level = parse_release_info(me.tags.get(TAG, "")).protocol_level
        self.refused: dict[str, str] = {}

    def refusal(self, record: Record) -> str:
        """Return why a member is refused, with the remedy. Empty if it is welcome."""
        about = parse_release_info(record.tags.get(TAG, ""))
        if not is_too_old(about.protocol_level, self.own_level):
            return ""
        return (
            f"{record.name} runs meshnode {about.release}, which is too old for this mesh; "
            f"upgrade it to {PREVIOUS_RELEASE} or later"
        )

    def apply(self, change: MemberChange, record: Record | None) -> MemberChange:
        """Follow a change of the member table, and return it as the layers above see it."""
        member = change.member
        was_refused = self.refused.pop(member.node_id, None) is not None
        reason = self.refusal(record) if record is not None else ""
        if reason and member.state in ("alive", "suspect"):
            self.refused[member.node_id] = reason
            if not was_refused:
                log.warning(reason)
        elif not was_refused:
            return change
        return MemberChange(self.shown(member), "dead" if was_refused else change.before)

    def shown(self, member: Member) -> Member:
        """Return a member as the layers above see it."""
        if member.node_id in self.refused:
            return replace(member, state="dead")
        return member
