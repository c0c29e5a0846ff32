"""The proxy and TLS settings of another program's HTTP client, for sending a request on its behalf."""

from __future__ import annotations

import os
import ssl
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

import msgspec


class ClientSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The paths are on this machine.

    authorities: the file, folder and PEM text of each source of trusted certificates. certificate: the client's own, as
    its file, key file and password.
    """

    proxy: str | None = None
    verifies: bool = True
    authorities: tuple[tuple[str | None, str | None, str | None], ...] = ()
    certificate: tuple[str, str | None, str | None] | None = None

    @classmethod
    def of_environment(cls, url: str) -> ClientSettings:
        """Return the settings with which a client that follows the usual variables would reach a URL."""
        parts, proxies = urlsplit(url), getproxies()
        proxy = None if proxy_bypass(parts.netloc) else proxies.get(parts.scheme) or proxies.get("all")
        proxy = f"http://{proxy}" if proxy and "://" not in proxy else proxy
        names = ("NODE_EXTRA_CA_CERTS", "CURL_CA_BUNDLE", "REQUESTS_CA_BUNDLE", "DENO_CERT")
        files = [os.environ.get(name) for name in names]
        own = [(file, None, None) for file in files if file and os.path.isfile(file)]
        return cls(proxy=proxy, authorities=((*ssl.get_default_verify_paths()[:2], None), *own))

    def tls_context(self) -> ssl.SSLContext:
        """Return an equivalent context. Blocks. Raises OSError."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if not self.verifies:
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        for source in filter(any, self.authorities):
            context.load_verify_locations(*source)
        if self.certificate is not None:
            file, key_file, password = self.certificate
            context.load_cert_chain(file, key_file, password or "")  # None would prompt for it
        return context
