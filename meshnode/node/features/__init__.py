"""What a full node adds to the core: workers, models, runs, jobs and an HTTP server.

Start with `node` (`Node` and its operations). `assembly` creates and connects the features' components. `components`
hooks them into the core's lifecycle.
"""
