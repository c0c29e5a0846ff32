"""The proxy and TLS settings of another program's HTTP client, for sending a request on its behalf."""

from __future__ import annotations

import ssl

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
