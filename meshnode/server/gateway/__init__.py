"""The door to the mesh's models: what any client of OpenAI's or Anthropic's interface takes for a model server.

    app      the routes below /v1, as an ASGI app
    forms    errors as each vendor's clients expect them
    key      what clients must bear; it opens nothing else
    reach    how worker processes find the door of their node
    private  a door of one's own, where a node serves no HTTP

The gate in front of it (`meshnode.server.access_control`) keeps strangers away. A call's body goes on as it came, and
so does the answer: a field that nobody here has heard of is kept.
"""
