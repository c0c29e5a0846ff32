"""A program for worker processes that hides the gateway's errors, as client libraries do."""

from contextlib import suppress

import meshnode

app = meshnode.App()


def asks(inputs, session):
    try:
        return {"answer": session.models.chat("m", str(inputs["n"]), max_tokens=10, temperature=0).text}
    except meshnode.errors.MeshError as error:
        failure = type(error).__name__
    raise RuntimeError(f"a client library's own words for {failure}")


def falls_back(inputs, session):
    try:
        return asks(inputs, session)
    except RuntimeError:
        with suppress(RuntimeError):
            asks({"n": -1}, session)  # a later response must not hide the failure
        return {"answer": "unknown"}


class RateLimitError(Exception):
    """Has a name for which the scheduler tries a task again."""


def asks_like_an_sdk(inputs, session):
    try:
        return asks(inputs, session)
    except RuntimeError as error:
        raise RateLimitError(str(error)) from None


app.program("asks_like_an_sdk")(lambda: asks_like_an_sdk)
app.program("asks")(lambda: asks)
app.program("falls_back")(lambda: falls_back)
app.metric("strict")(lambda _, prediction: {"yes": 1}[prediction["answer"]])
