"""What people are told of a model server that refuses: whose it is, why, for how long, and what helps.

An endpoint is told as "node/model". Loaded by the command line, too, so it needs nothing.
"""

from __future__ import annotations

#: Who waits for longer may want to end it.
LONG_S = 10.0
#: How our own words on one begin.
SERVER = "the model server"
_AGAIN = "; it is asked again in "
#: What servers say where a path is wrong, and not the model's name.
_NO_PATH = ("", "not found", "status 404")


def refused(endpoint: str, status: int, said: str, *, again_s: float = 0.0, tried_s: float = 0.0) -> str:
    """A server's refusal. again_s: until it is asked again. tried_s: for how long the call was tried."""
    node, _, model = endpoint.partition("/")
    said = " ".join(said.split())[:500]
    if status == 404 and model and "model" in said.lower():
        said = f"its server has no such model; correct `model` in [models.{model}] ({said})"
    elif status == 404 and model and said.lower().rstrip(".") in _NO_PATH:
        said = f"its server has nothing there (404); correct `base` in [models.{model}], most end in /v1"
    return f"{endpoint or 'the model server'}: {said or f'status {status}'}{rest(again_s, node)}{tried(tried_s)}"


def waits_for(endpoint: str, said: str) -> str:
    """Why a call waits, the same for as long as it does: "small on b refuses calls (429: Rate limit reached)"."""
    node, _, model = endpoint.partition("/")
    said = said.partition(_AGAIN)[0]
    return f"{model} on {node}{said.removeprefix(SERVER) if said.startswith(SERVER) else f': {said}'}"


def tried(took_s: float) -> str:
    """For how long a call was tried in vain; empty if it was over at once."""
    return f"; tried for {lasting(took_s)}" if took_s >= 1 else ""


def rest(again_s: float, node: str = "") -> str:
    """When a server is asked again; empty for a moment that is soon over. node: whose it is, where that is known."""
    if again_s < LONG_S:
        return ""
    return f"{again(again_s)}, or after `meshnode models reload` on {node or 'its node'}"


def again(again_s: float) -> str:
    """When a server is asked again."""
    return f"{_AGAIN}{lasting(again_s)}"


def lasting(seconds: float) -> str:
    """ "7.4 s", "9 min 54 s", "2 h 5 min"."""
    if seconds < LONG_S:
        return f"{seconds:.1f} s"
    minutes, rest_s = divmod(round(seconds), 60)
    hours, rest_min = divmod(minutes, 60)
    parts = ((hours, "h"), (rest_min, "min"), (0 if hours else rest_s, "s"))
    return " ".join(f"{count} {unit}" for count, unit in parts if count)
