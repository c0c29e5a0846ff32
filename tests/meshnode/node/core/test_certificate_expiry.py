"""A node warns 30 days before its node certificate or its TLS certificate expires."""

import time

import pytest
from structlog.testing import capture_logs

from meshnode.cluster.security.certificates import CERTIFICATE_FILE
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.core.node_identity import load_identity
from meshnode.server.prometheus import exporter
from tests.meshnode.cluster.security.parts import new_authority
from tests.support.certificates import write_certificate
from tests.support.waiting import until


@pytest.mark.parametrize(
    ("days", "status", "text"), [(31, "ok", ""), (29, "degraded", "in 29 days"), (-1, "failed", "")]
)
async def test_tls_certificate(nodes, tmp_path, days, status, text):
    certificate, key = write_certificate(tmp_path, days=days)
    node = await nodes.start("one", http=True, tls_cert_file=certificate, tls_key_file=key)
    found = node.health()["certificates"]
    assert (found["status"], text in found.get("problem", "")) == (status, True)
    assert found["expires"] == {"tls": pytest.approx(time.time() + days * 86_400, abs=3600)}
    assert b'meshnode_certificate_expiry_timestamp_seconds{kind="tls"}' in exporter(node)()


async def test_node_certificate_warns_until_it_is_renewed(nodes, tmp_path):
    ca, node_id = new_authority(), load_identity(tmp_path / "data").node_id
    save_keys(tmp_path / "mesh.key", KeyFile((make_key(),), authority=ca.public_key))

    def sign(days):
        (tmp_path / "data" / CERTIFICATE_FILE).write_text(ca.certify(node_id, int(time.time()) + days * 86_400).hex())

    sign(10)
    with capture_logs() as logs:
        node = await nodes.start("one", key_file=tmp_path / "mesh.key", data_dir=tmp_path / "data")
        await until(lambda: any("node certificate expires in 10 days" in one["event"] for one in logs), "the warning")
    assert "meshnode ca sign" in node.health()["certificates"]["problem"]
    sign(365)
    node.reload_keys()
    assert node.health()["certificates"]["status"] == "ok"
