"""The HTTP server on which the gateway and the node's API run, with its limits on connections and request bodies."""
