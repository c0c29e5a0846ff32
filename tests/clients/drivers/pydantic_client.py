"""Pydantic AI."""

from functools import cache

from pydantic_ai import Agent, BinaryContent, NativeOutput
from pydantic_ai.models.anthropic import AnthropicModel
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.providers.anthropic import AnthropicProvider
from pydantic_ai.providers.openai import OpenAIProvider

from tests.clients.scenarios import PNG_URL, Check, Rating, clock, drive, forecast


def screenshot() -> BinaryContent:
    """Take a screenshot."""
    return BinaryContent.from_data_uri(PNG_URL)


@cache
def model(url: str, api: str, name: str):
    if api == "messages":
        profile = {"supports_json_schema_output": True}  # otherwise inferred from Anthropic's model names
        return AnthropicModel(name, provider=AnthropicProvider(base_url=url), profile=profile)
    kind = OpenAIChatModel if api == "chat" else OpenAIResponsesModel
    return kind(name, provider=OpenAIProvider(base_url=f"{url}/v1"))


async def consume(_, events) -> None:
    async for _ in events:
        pass


async def run(check: Check) -> object:
    agent = Agent(
        model(check.url, check.api, check.model),
        instructions="Be brief.",
        tools=[forecast, clock, screenshot] if "tool" in check.scenario else [],
        output_type=NativeOutput(Rating) if check.scenario == "structured" else str,
        model_settings={"max_tokens": 2000},
        retries=0,
    )
    prompt = [check.prompt, screenshot()] if check.scenario == "images" else check.prompt
    return (await agent.run(prompt, event_stream_handler=consume if check.stream else None)).output


drive(run)
