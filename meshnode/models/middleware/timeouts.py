"""Request timeouts: to the first token, between tokens, and in total."""

from __future__ import annotations

import math

from meshnode.models.request_types import Answer, Backend, Call
from meshnode.models.responses.stream_timer import StreamTimer, current_timer


def with_time_limits(backend: Backend, *, first_token_s: float, gap_s: float, total_s: float) -> Backend:
    """Wrap a backend to abort slow requests. The first-token timeout applies only to streams.

    `Call.timeout_s` overrides `total_s`. Raises MeshTimeout, including while the response is being read.
    """

    async def answer_in_time(call: Call) -> Answer:
        timer = StreamTimer(first_token_s if call.stream else math.inf, gap_s, call.timeout_s or total_s)
        token = current_timer.set(timer)
        try:
            with timer:
                answer = await backend(call)
        finally:
            current_timer.reset(token)
            timer.close()
        if answer.body is None:
            timer.has_started = True
            if answer.chunks.timer is None:  # a plugin's stream, whose events are not classified
                answer.chunks.timer, timer.is_thinking = timer, False
        return answer

    return answer_in_time
