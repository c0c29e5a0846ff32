"""Adapts JSON Schemas to the subsets that the vendors' constrained decoding accepts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from meshnode.models.json_bodies import encode

_MAPS = ("properties", "$defs", "definitions")
_LISTS = ("anyOf", "oneOf", "allOf")
_TYPED = frozenset({"type", "$ref", "enum", "const", *_LISTS})
_ANTHROPIC_KEYWORDS = frozenset({"type", "$ref", "enum", "const", "title", "description", "required"})
_ANTHROPIC_FORMATS = ("date", "date-time", "duration", "email", "hostname", "ipv4", "ipv6", "time", "uri", "uuid")


def _subschemas(schema: Any) -> Iterator[dict[str, Any]]:
    node = schema if isinstance(schema, dict) else {}
    yield node
    children = [child for name in _MAPS for child in node.get(name, {}).values()]
    children += [child for name in _LISTS for child in node.get(name, ())]
    if "items" in node:
        children.append(node["items"])
    for child in children:
        yield from _subschemas(child)


def _is_object(schema: dict[str, Any]) -> bool:
    return "object" in schema.get("type", ())


def is_openai_strict(schema: Any) -> bool:
    """Return whether OpenAI's strict mode applies: all objects are closed and all properties are required."""
    return all(
        node.get("additionalProperties") is False and set(node.get("properties", ())) == set(node.get("required", ()))
        for node in _subschemas(schema)
        if _is_object(node)
    )


def for_anthropic(schema: Any) -> dict[str, Any] | None:
    """Close all objects, and move unsupported constraints into descriptions, as Anthropic's SDK does.

    Return None for a schema with free-form values, because a closed map could only be empty.
    """
    for node in _subschemas(schema):
        is_map = _is_object(node) and not node.get("properties") and node.get("additionalProperties") is not False
        if is_map or _TYPED.isdisjoint(node):
            return None
    return _restrict(schema)


def _restrict(schema: dict[str, Any]) -> dict[str, Any]:
    result: dict[str, Any] = {}
    described = {}
    for name, value in schema.items():
        if name in _MAPS:
            result[name] = {key: _restrict(child) for key, child in value.items()}
        elif name in _LISTS:
            result["anyOf" if name == "oneOf" else name] = [_restrict(child) for child in value]
        elif name == "items":
            result[name] = _restrict(value)
        elif name in _ANTHROPIC_KEYWORDS or value in {"format": _ANTHROPIC_FORMATS, "minItems": (0, 1)}.get(name, ()):
            result[name] = value
        elif name not in ("additionalProperties", "$schema"):
            described[name] = value
    if _is_object(schema):
        result["additionalProperties"] = False
    if described:
        result["description"] = f"{result.get('description', '')} {encode(described).decode()}".strip()
    return result
