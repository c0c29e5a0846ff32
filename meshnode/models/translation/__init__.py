"""Translation between API formats, for endpoints that do not support the requested one.

Everything goes through *extended chat*: OpenAI chat completions plus the extensions that LiteLLM's clients use
(`thinking`, `thinking_blocks`, `reasoning_content`, `cache_control`, `top_k`, and media in tool results). Modules are
named for the request direction and also translate the responses back:

    anthropic_to_chat    for clients of the Messages API
    responses_to_chat    for clients of the Responses API (responses are in responses_output)
    chat_to_anthropic    for Anthropic endpoints
    chat_to_gemini       for Gemini endpoints, including embeddings
    chat_to_responses    for OpenAI's models, where they require the Responses API
    standard_chat        for OpenAI-compatible endpoints, which lack the extensions

`fields` lists the request fields that are translated, ignored and rejected. Unknown fields pass through.
"""
