"""LangChain."""

from langchain_anthropic import ChatAnthropic
from langchain_core.messages import HumanMessage, SystemMessage
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI

from tests.clients.scenarios import PNG_URL, Check, Rating, clock, drive, forecast


def screenshot() -> list:
    """Take a screenshot."""
    return [{"type": "image_url", "image_url": {"url": PNG_URL}}]


TOOLS = {function.__name__: tool(function) for function in (forecast, clock, screenshot)}


async def run(check: Check) -> object:
    options = {"model": check.model, "streaming": check.stream, "max_retries": 0}
    if check.api == "messages":
        model = ChatAnthropic(base_url=check.url, **options)
    else:
        model = ChatOpenAI(base_url=f"{check.url}/v1", use_responses_api=check.api == "responses", **options)
    content = [{"type": "text", "text": check.prompt}, *(screenshot() if check.scenario == "images" else ())]
    messages = [SystemMessage("Be brief."), HumanMessage(content)]
    if check.scenario == "structured":
        return await model.with_structured_output(Rating, method="json_schema").ainvoke(messages)
    if "tool" in check.scenario:
        model = model.bind_tools(list(TOOLS.values()))
        response = await model.ainvoke(messages)
        messages += [response, *(TOOLS[call["name"]].invoke(call) for call in response.tool_calls)]
    return (await model.ainvoke(messages)).text


drive(run)
