"""User-facing messages for model server errors: the endpoint, the cause, the retry delay and the fix.

Endpoints are written as "node/model". The CLI imports this module, so it imports nothing heavy.
"""

from __future__ import annotations

from meshnode.core.text.section_names import model_section

#: For cooldowns at least this long, the message explains how to clear them.
LONG_S = 10.0
#: Prefix of our own messages about a server.
SERVER = "the model server"
#: The header in which an endpoint's node says how to fix an error.
ADVICE = "x-meshnode-advice"
_AGAIN = "; it is asked again in "
#: Upstream 404 messages that indicate a wrong path rather than a wrong model name.
_NO_PATH = ("", "not found", "status 404")


def format_upstream_error(
    endpoint: str, status: int, message: str, *, again_s: float = 0.0, tried_s: float = 0.0, advice: str = ""
) -> str:
    """Format an upstream error. again_s: time until the next attempt. tried_s: time spent retrying.

    advice: the value of the `ADVICE` header.
    """
    node, _, model = endpoint.partition("/")
    message = " ".join(message.split())[:500]
    if status == 404 and model and "model" in message.lower():
        message = f"its server has no such model; {advice or f'correct `model` in {model_section(model)}'} ({message})"
    elif status == 404 and model and message.lower().rstrip(".") in _NO_PATH:
        advice = advice or f"correct `base` in {model_section(model)}"
        message = f"its server has no such path (404); {advice}, usually to end in /v1"
    elif advice:
        message = f"{message.rstrip('.') or f'status {status}'}; {advice}"
    return (
        f"{endpoint or 'the model server'}: "
        f"{message or f'status {status}'}{format_cooldown(again_s, node)}{format_retry_time(tried_s)}"
    )


def format_wait_reason(endpoint: str, message: str) -> str:
    """Format a wait reason without the countdown: "small on b refuses calls (429: Rate limit reached)"."""
    node, _, model = endpoint.partition("/")
    message = message.partition(_AGAIN)[0]
    return f"{model} on {node}{message.removeprefix(SERVER) if message.startswith(SERVER) else f': {message}'}"


def format_retry_time(took_s: float) -> str:
    """Format the time spent retrying; empty if under a second."""
    return f"; tried for {format_duration(took_s)}" if took_s >= 1 else ""


def format_cooldown(again_s: float, node: str = "") -> str:
    """Format a cooldown and how to clear it on `node`; empty if it is short."""
    if again_s < LONG_S:
        return ""
    return f"{format_retry_delay(again_s)}, or after `meshnode models reload` on {node or 'its node'}"


def format_retry_delay(again_s: float) -> str:
    """Format the delay until the next attempt."""
    return f"{_AGAIN}{format_duration(again_s)}"


def format_duration(seconds: float) -> str:
    """Format a duration: "7.4 s", "9 min 54 s", "2 h 5 min"."""
    if seconds < LONG_S:
        return f"{seconds:.1f} s"
    minutes, rest_s = divmod(round(seconds), 60)
    hours, rest_min = divmod(minutes, 60)
    parts = ((hours, "h"), (rest_min, "min"), (0 if hours else rest_s, "s"))
    return " ".join(f"{count} {unit}" for count, unit in parts if count)
