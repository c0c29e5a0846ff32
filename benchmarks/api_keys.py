"""Measures the gateway's API key check with 10,000 personal keys, against a plain comparison with one key.

    python -m benchmarks.api_keys

Prints the median CPU time per check. The target is at most 10 us more than the baseline.
"""

from __future__ import annotations

import hmac
import random
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from statistics import median

from consensus.machines.api_keys import AddKey, ApiKey, ApiKeys
from meshnode.gateway.api_key import SharedKey, new_key
from meshnode.gateway.authentication import CredentialError, GatewayKeys, bearer_of, new_personal_key

KEYS = 10_000
ROUNDS = 9


def microseconds(check: Callable[[dict[bytes, bytes]], object], secrets: list[str]) -> float:
    requests = [{b"authorization": f"Bearer {secret}".encode()} for secret in random.sample(secrets, len(secrets))]
    rounds = []
    for _ in range(ROUNDS):
        began = time.process_time()
        for headers in requests:
            check(headers)
        rounds.append((time.process_time() - began) / len(requests) * 1e6)
    return median(rounds)


def main() -> None:
    table, personal, shared = ApiKeys(), [], new_key()
    for number in range(KEYS):
        secret, digest = new_personal_key()
        table.apply(AddKey(ApiKey(f"user{number}", digest, time.time(), time.time() + 3600, ("large", "small"))))
        personal.append(secret)
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "model.key"
        file.write_text(shared)
        keys = GatewayKeys(new_key(), SharedKey(file).current, lambda: table)

        def accept(headers: dict[bytes, bytes]) -> None:
            keys.authenticate(headers).require_model("small")

        def reject(headers: dict[bytes, bytes]) -> None:
            with suppress(CredentialError):
                keys.authenticate(headers)

        baseline = microseconds(lambda sent: hmac.compare_digest(bearer_of(sent), shared.encode()), [shared] * KEYS)
        print(f"{'one comparison':<16}{baseline:6.2f} us")
        for name, check, secrets in (
            ("shared key", accept, [shared] * KEYS),
            ("personal key", accept, personal),
            ("unknown key", reject, [new_personal_key()[0] for _ in range(KEYS)]),
        ):
            cost = microseconds(check, secrets)
            print(f"{name:<16}{cost:6.2f} us  ({cost - baseline:+.2f})")


if __name__ == "__main__":
    main()
