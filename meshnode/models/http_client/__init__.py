"""The HTTP client for model servers.

pool               URLs, headers, redirects, and the choice of transport
httpx_transport    HTTPS, proxies and redirect targets, through the library that the vendors' SDKs use
client_settings    the proxy and TLS settings of a job's own client
plain_transport    direct plain HTTP, at a fraction of the CPU time (`python -m benchmarks.models.http_clients`)
"""

from meshnode.models.http_client.pool import HttpConnectionPool
from meshnode.models.http_client.responses import UpstreamResponse

__all__ = ["HttpConnectionPool", "UpstreamResponse"]
