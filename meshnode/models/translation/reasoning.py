"""Reasoning options, and the signed reasoning state that vendors require back on the next turn.

Messages and Responses clients return one opaque string per reasoning block (`signature`, `encrypted_content`). The
gateway packs the upstream vendor's state into that string, so any node can continue the conversation.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from typing import Any

import msgspec

from meshnode.models.json_bodies import encode, object_of, with_fields
from meshnode.models.translation.failures import reading_request
from meshnode.models.translation.fields import unsupported

STATE_PREFIX = "meshnode0state00"  # valid base64, like the values it stands in for
ITEM_PREFIX = "rs_meshnode"
BUDGETS = {"none": 0, "minimal": 1024, "low": 1024, "medium": 8192, "high": 16384, "xhigh": 24576, "max": 24576}
_UNSIGNED = re.compile(rb'"signature":\s*""')


def budget_of(effort: str) -> int:
    """Convert a reasoning effort to a budget in tokens."""
    if effort not in BUDGETS:
        raise unsupported("reasoning_effort", repr(effort), f"use one of {', '.join(BUDGETS)}")
    return BUDGETS[effort]


def effort_of(thinking: Mapping[str, Any]) -> str | None:
    """Convert Anthropic's `thinking` option to a reasoning effort. None leaves the choice to the model."""
    if thinking.get("type") == "disabled":
        return "none"
    if (budget := thinking.get("budget_tokens")) is None:
        return None
    if budget < 4096:
        return "low"
    return "medium" if budget < BUDGETS["high"] else "high"


def pack_state(state: Mapping[str, Any]) -> str:
    """Serialize reasoning state: `thinking_blocks`, and the `extra_content` of tool calls by id."""
    return STATE_PREFIX + base64.b64encode(encode(state)).decode()


def restore_reasoning(message: dict[str, Any], text: str, packed: str | None) -> dict[str, Any]:
    """Add a returned reasoning block to an assistant message. Return the `extra_content` of its tool calls by id."""
    if text:
        message["reasoning_content"] = message.get("reasoning_content", "") + text
    if not packed or not packed.startswith(STATE_PREFIX):
        return {}  # only the vendor that signed it can read it
    state = msgspec.json.decode(base64.b64decode(packed.removeprefix(STATE_PREFIX)))
    if blocks := state.get("thinking_blocks"):
        message.setdefault("thinking_blocks", []).extend(blocks)
    return dict(state.get("extra_content", {}))


def without_foreign_reasoning(form: str, body: bytes, *, signed_only: bool) -> bytes:
    """Remove translated reasoning from a pass-through request, because the server would reject its signature.

    signed_only: also remove thinking blocks without a signature, which local servers produce.
    """
    if form == "responses" and ITEM_PREFIX.encode() in body:
        with reading_request():
            if isinstance(items := object_of(body).get("input"), list):
                native = [item for item in items if not str(item.get("id")).startswith(ITEM_PREFIX)]
                return with_fields(body, {"input": native})
    elif form == "messages" and (STATE_PREFIX.encode() in body or (signed_only and _UNSIGNED.search(body))):
        with reading_request():
            request = object_of(body)
            for message in request["messages"]:
                if isinstance(message["content"], list):
                    message["content"] = [block for block in message["content"] if not _is_foreign(block)]
            request["messages"] = [message for message in request["messages"] if message["content"] != []]
            disable_thinking_if_lost(request)
            return encode(request)
    return body


def _is_foreign(block: Mapping[str, Any]) -> bool:
    return block.get("type") == "thinking" and (block.get("signature") or STATE_PREFIX).startswith(STATE_PREFIX)


def disable_thinking_if_lost(request: dict[str, Any]) -> None:
    """Turn thinking off in a Messages request that continues a tool loop without its thinking block.

    Anthropic requires that block. It is missing when another model began the loop.
    """
    if (request.get("thinking") or {}).get("type") != "enabled":
        return
    in_turn: set[str] = set()
    for message in reversed(request["messages"]):
        content = message["content"]
        kinds = {block["type"] for block in content} if isinstance(content, list) else set()
        if message["role"] == "user" and "tool_result" not in kinds:
            break
        in_turn |= kinds
    if "tool_use" in in_turn and not in_turn & {"thinking", "redacted_thinking"}:
        del request["thinking"]
