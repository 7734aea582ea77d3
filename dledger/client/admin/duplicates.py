"""The query of all broker groups for deduplication ids and dropped duplicates."""

from __future__ import annotations

from collections import Counter

from dledger.client.admin.backlogs import query_leaders
from dledger.client.cluster.session import ClientSession
from dledger.codes import RequestCode
from dledger.remoting.bodies.duplicates import Duplicates, DuplicatesHeader
from dledger.remoting.bodies.migration import decode_body
from dledger.remoting.headers import to_ext


async def query_duplicates(session: ClientSession, topic: str, search: str) -> Duplicates:
    """Implement `AsyncAdmin.duplicates`. An id that a retirement has copied appears once."""
    code, ext = RequestCode.GET_DUPLICATES, to_ext(DuplicatesHeader(topic=topic, search=search))
    parts = await query_leaders(session, code, ext, lambda raw: decode_body(raw, Duplicates))
    reports, counts = parts.found.values(), Counter[str]()
    for report in reports:
        counts.update(report.counts)
    dropped = (each for report in reports for each in report.dropped)
    return Duplicates(
        counts=dict(counts.most_common()),
        dropped=sorted(dropped, key=lambda each: -each.dropped_ms),
        records=list(dict.fromkeys(each for report in reports for each in report.records)),
        missing=parts.missing,
    )
