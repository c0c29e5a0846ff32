"""A demo selection proof of the first release still verifies. Releases up to 0.4 write the same format."""

import msgspec

from consensus.selection.agreement import Proof
from meshnode.optimization.demos import of_proof
from tests.compatibility.releases import HERE


def test_a_stored_proof_selects_the_same_demos():
    proof = msgspec.json.decode((HERE / "stored" / "07a5279" / "proof.json").read_bytes(), type=Proof)
    assert of_proof(proof).digest == "c5eebcd349a0f850eb60d65d9b79ff800cf457f5b9772fc1bbda8c82555b11d3"
