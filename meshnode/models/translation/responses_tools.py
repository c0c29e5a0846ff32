"""Presents the tools of a Responses request as chat functions.

A custom (free-form) tool becomes a function with one string argument, and namespaces are flattened.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any, NamedTuple

from meshnode.models.translation.content import only
from meshnode.models.translation.fields import unsupported

_MAX_NAME_LENGTH = 64
_DECLARING_ITEMS = ("additional_tools", "tool_search_output")


class ClientTool(NamedTuple):
    """A tool as the client declared it."""

    name: str
    namespace: str | None = None
    kind: str = "function"  # or "custom" or "tool_search"


def function_name(name: str, namespace: str | None) -> str:
    """Return the name under which the model sees a tool."""
    if not namespace:
        return name
    if len(joined := f"{namespace}__{name}") <= _MAX_NAME_LENGTH:
        return joined
    return f"t{hashlib.sha256(joined.encode()).hexdigest()[:8]}_{joined[10 - _MAX_NAME_LENGTH :]}"


class ResponsesTools:
    """The tools of one request. `ignored` lists hosted tools that the model is not offered. Raises InvalidInput."""

    def __init__(self, request: Mapping[str, Any]) -> None:
        self._functions: dict[str, dict[str, Any]] = {}
        self.declared: dict[str, ClientTool] = {}
        self.ignored: list[str] = []
        items = request["input"] if isinstance(request.get("input"), list) else ()
        added = [tool for item in items if item.get("type") in _DECLARING_ITEMS for tool in item["tools"]]
        for tool in [*(request.get("tools") or ()), *added]:
            if tool["type"] == "namespace":
                for member in tool["tools"]:
                    self._add(member, tool)
            elif tool["type"] == "tool_search":
                if tool.get("execution") == "client":  # a hosted search is unnecessary, since no tool is deferred
                    self._add({**tool, "name": "tool_search"}, {})
            elif tool["type"].startswith("web_search"):  # coding agents offer it with every request
                self.ignored = ["web_search"]
            else:
                self._add(tool, {})
        if self.ignored and not self._functions:
            raise unsupported("tools", "the hosted tool 'web_search'")

    def _add(self, tool: Mapping[str, Any], namespace: Mapping[str, Any]) -> None:
        if tool["type"] not in ("function", "custom", "tool_search"):
            raise unsupported("tools", f"the hosted tool {tool['type']!r}")
        name = function_name(tool["name"], namespace.get("name"))
        function = {"name": name, **only(tool, "parameters", "strict")}
        if description := "\n\n".join(filter(None, (namespace.get("description"), tool.get("description")))):
            function["description"] = description
        if tool["type"] == "custom":
            text = {"type": "string", "description": "The tool's raw input."}
            if (grammar := tool.get("format") or {}).get("definition"):
                text["description"] += f" It must match this {grammar['syntax']} grammar:\n{grammar['definition']}"
            function["parameters"] = {"type": "object", "properties": {"input": text}, "required": ["input"]}
        self.declared[name] = ClientTool(tool["name"], namespace.get("name"), tool["type"])
        self._functions[name] = {"type": "function", "function": function, **only(tool, "cache_control")}

    def chat_fields(self, choice: Any) -> dict[str, Any]:
        """Return the chat request's `tools` and `tool_choice`."""
        functions = list(self._functions.values())
        if isinstance(choice, dict) and choice["type"] == "allowed_tools":
            allowed = {tool["name"] for tool in choice["tools"] if "name" in tool}
            names = {name for name, tool in self.declared.items() if allowed & {tool.name, tool.namespace}}
            functions, choice = [tool for tool in functions if tool["function"]["name"] in names], choice["mode"]
        elif isinstance(choice, dict):
            if choice["type"] not in ("function", "custom"):
                raise unsupported("tool_choice", repr(choice["type"]))
            choice = {"type": "function", "function": {"name": function_name(choice["name"], choice.get("namespace"))}}
        return {"tools": functions, **({"tool_choice": choice} if choice else {})} if functions else {}
