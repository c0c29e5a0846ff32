from __future__ import annotations

from meshnode.models.endpoints.statistics import EndpointStatistics, with_statistics
from meshnode.models.request_types import Answer, Call


async def test_auth_and_not_found_errors_count_as_failures() -> None:
    statuses = [200, 400, 401, 403, 404, 429, 500]
    statistics = EndpointStatistics(lambda: None)

    async def server(_: Call) -> Answer:
        return Answer(statuses.pop(0), b"{}")

    while statuses:
        await with_statistics(server, statistics)(Call("small", "chat", b"{}"))
    assert (statistics.answered, statistics.failed, statistics.in_flight) == (2, 5, 0)
