"""The OpenAI Agents SDK."""

from functools import cache

from agents import Agent, OpenAIChatCompletionsModel, OpenAIResponsesModel, Runner, ToolOutputImage, function_tool
from openai import AsyncOpenAI

from tests.clients.scenarios import PNG_URL, Check, Rating, clock, drive, forecast


def screenshot() -> ToolOutputImage:
    """Take a screenshot."""
    return ToolOutputImage(image_url=PNG_URL)


@cache
def client(url: str) -> AsyncOpenAI:
    return AsyncOpenAI(base_url=f"{url}/v1", max_retries=0)


async def run(check: Check) -> object:
    model = OpenAIChatCompletionsModel if check.api == "chat" else OpenAIResponsesModel
    agent = Agent(
        "tester",
        instructions="Be brief.",
        model=model(check.model, client(check.url)),
        tools=[function_tool(tool) for tool in (forecast, clock, screenshot) if "tool" in check.scenario],
        output_type=Rating if check.scenario == "structured" else None,
    )
    content = [{"type": "input_text", "text": check.prompt}]
    if check.scenario == "images":
        content.append({"type": "input_image", "image_url": PNG_URL, "detail": "auto"})
    messages = [{"role": "user", "content": content}]
    if not check.stream:
        return (await Runner.run(agent, messages)).final_output
    result = Runner.run_streamed(agent, messages)
    async for _ in result.stream_events():
        pass
    return result.final_output


drive(run)
