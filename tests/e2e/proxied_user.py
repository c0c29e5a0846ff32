"""The `user` fixture for `meshnode exec` behind the user's own proxy."""

import http.server
import threading

import pytest

from meshnode.jobs.proxy.certificates import create_authority
from tests.e2e.exec_user import User, Vendor

KEY = "sk-proj-made-up-key"


class VendorBehindProxy(Vendor):
    """The user's own proxy, which also stands in for every host behind it."""

    def do_CONNECT(self):  # noqa: N802 - the name that http.server calls
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n")
        with self.server.tls.wrap_socket(self.connection, server_side=True) as inner:
            VendorBehindProxy(inner, self.client_address, self.server)

    def do_HEAD(self):  # noqa: N802 - likewise
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: 7\r\n\r\n")

    def do_PUT(self):  # noqa: N802 - likewise
        self.respond(303, self.rfile.read(int(self.headers["content-length"])).decode())


@pytest.fixture
def user(tmp_path):
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), VendorBehindProxy) as vendor:
        authority, vendor.tls = create_authority(["api.openai.com", "api.anthropic.com", "api.mistral.ai"])
        (tmp_path / "authority.pem").write_bytes(authority)
        vendor.keys, vendor.urls, vendor.may_respond = [], [], threading.Event()
        vendor.handle_error = lambda *_: None  # a client has refused its certificate
        threading.Thread(target=vendor.serve_forever, daemon=True).start()
        user = User(tmp_path, vendor)
        user.exported = {
            "OPENAI_API_KEY": KEY,
            "https_proxy": f"http://127.0.0.1:{vendor.server_port}",
            "SSL_CERT_FILE": str(tmp_path / "authority.pem"),
        }
        yield user
        vendor.may_respond.set()
        vendor.shutdown()
