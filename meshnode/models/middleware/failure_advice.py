"""Adds advice to an endpoint's error responses, because only its own node knows where its key and URL come from."""

from __future__ import annotations

from meshnode.core.config.models import ModelSettings
from meshnode.core.host.setup_advice import correct_key, correct_model
from meshnode.models.request_types import Answer, Backend, Call
from meshnode.models.responses.error_messages import ADVICE
from meshnode.models.responses.verdicts import Verdict, verdict_of


def with_failure_advice(backend: Backend, settings: ModelSettings, *, has_section: bool) -> Backend:
    """Wrap an endpoint's backend. has_section: whether a file configures the model, which messages assume otherwise."""

    async def request(call: Call) -> Answer:
        response = await backend(call)
        if response.status >= 400:
            verdict, advice = verdict_of(response), ""
            if verdict is Verdict.KEY_REJECTED and response.status != 403 and (settings.key_env or settings.key_file):
                advice = correct_key(settings.key_env, settings.key_file)
            elif verdict is Verdict.MISSING and not has_section:
                advice = correct_model()
            headers = {name: value for name, value in response.headers.items() if name != ADVICE}
            response.headers = headers | ({ADVICE: advice} if advice else {})
        return response

    return request
