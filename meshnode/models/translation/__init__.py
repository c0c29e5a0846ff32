"""Translation between API formats, for endpoints that do not support the requested one.

Everything goes through OpenAI chat completions. Modules are named for the request direction and also translate the
responses back:

    chat_to_anthropic    for Anthropic endpoints
    chat_to_gemini       for Gemini endpoints, including embeddings
    anthropic_to_chat    for clients of the Messages API
    responses_to_chat    for clients of the Responses API
    stream               applies a translator to a streamed response

A field with no equivalent is dropped if it only tunes the response, and rejected if dropping it would change the
request's meaning. Unknown fields pass through.
"""
