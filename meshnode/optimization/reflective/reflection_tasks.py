"""Executes a reflection as a task of this process, so that an evaluation stores it and waits out its outages."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from meshnode.account import Account
from meshnode.core.serialization import pack, unpack
from meshnode.core.text.json_text import from_json
from meshnode.errors import MeshError
from meshnode.evaluation.results import Row
from meshnode.evaluation.scheduler.messages import RunTask, TaskError, TaskReply
from meshnode.models import python_api
from meshnode.models.request_types import Answer, Backend, Call, Origin, Usage
from meshnode.optimization.reflective.contents import without_thinking
from meshnode.usage import Use

CUT_OFF = "the response was cut off before it had an instruction; raise the reflection model's max_tokens"


class Reflection(NamedTuple):
    """A request for new instructions for one predictor. prompt: one message's text, or messages."""

    predictor: str
    instructions: str
    prompt: str | list[dict[str, Any]]
    rows: Sequence[Row] = ()

    def as_task(self, model: str, fields: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
        """Return the state and the example of its task. fields: further ones of the chat request."""
        example = {"model": model, "predictor": self.predictor, "instructions": self.instructions}
        return {"messages": self.prompt, **fields}, example


async def run_reflection(backend: Backend, task: RunTask) -> TaskReply:
    """Send a reflection's prompt to its model, on the account of the task's run."""
    model = unpack(task.example)["model"]
    fields: dict[str, Any] = from_json(task.state or b"")
    origin, started = Origin(user=task.user, program=task.program, run=task.run_id), time.perf_counter()
    try:
        response = await python_api.chat(partial(_send, backend, origin), model, **fields)
    except MeshError as error:
        return TaskReply(error=TaskError.from_exception(error), account=Account([Use(model, failed=1)]))
    usage = response.usage or Usage()
    use = Use(model, 1, 0, usage.prompt, usage.completion, priced=int(usage.money is not None), money=usage.money or 0)
    output = without_thinking(response.text)
    if output is None or response.body["choices"][0].get("finish_reason") in ("length", "content_filter"):
        return TaskReply(error=TaskError("CutOff", CUT_OFF, code="CutOff"), account=Account([use]), is_paid=True)
    prompt = fields["messages"] if isinstance(fields["messages"], str) else fields["messages"][-1]["content"]
    prediction = pack({"prompt": prompt if isinstance(prompt, str) else prompt[0]["text"], "output": output})
    return TaskReply(prediction, seconds=time.perf_counter() - started, account=Account([use]), is_paid=True)


async def _send(backend: Backend, origin: Origin, call: Call) -> Answer:
    return await backend(replace(call, origin=origin))
