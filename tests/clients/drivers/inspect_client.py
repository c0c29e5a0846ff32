"""Inspect."""

from inspect_ai.model import (
    ChatMessageSystem,
    ChatMessageUser,
    ContentImage,
    ContentText,
    GenerateConfig,
    ResponseSchema,
    get_model,
)
from inspect_ai.tool import ToolDef
from inspect_ai.util import json_schema

from tests.clients import scenarios
from tests.clients.scenarios import PNG_URL, Check, Rating, drive


async def forecast(city: str) -> str:
    """Return the weather.

    Args:
        city: The city's name.
    """
    return scenarios.forecast(city)


async def clock() -> str:
    """Return the time."""
    return scenarios.clock()


async def screenshot() -> list[ContentImage]:
    """Take a screenshot."""
    return [ContentImage(image=PNG_URL)]


async def run(check: Check) -> object:
    if check.api == "messages":
        model = get_model(f"anthropic/{check.model}", base_url=check.url, streaming=check.stream)
    else:
        options = {"responses_api": check.api == "responses", "streaming": check.stream}
        model = get_model(f"openai/{check.model}", base_url=f"{check.url}/v1", **options)
    config = GenerateConfig(max_retries=0, max_tokens=2000)
    if check.scenario == "structured":
        config.response_schema = ResponseSchema(name="rating", json_schema=json_schema(Rating))
    content = [ContentText(text=check.prompt), *(await screenshot() if check.scenario == "images" else ())]
    messages = [ChatMessageSystem(content="Be brief."), ChatMessageUser(content=content)]
    tools = [ToolDef(tool) for tool in (forecast, clock, screenshot) if "tool" in check.scenario]
    _, output = await model.generate_loop(messages, tools, config)
    return Rating.model_validate_json(output.completion) if check.scenario == "structured" else output.completion


drive(run)
