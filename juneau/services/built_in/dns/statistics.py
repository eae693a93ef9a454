"""The resolver's Prometheus metrics. Their names are those of CoreDNS."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from struct import Struct
from typing import Final

from juneau.model.cluster import ClusterView
from juneau.services.built_in.dns.message import Rcode, Type
from juneau.services.built_in.dns.settings import Upstream
from juneau.services.histogram import Histogram
from juneau.services.metrics import Family

_SECONDS: Final = (0.00005, 0.0001, 0.00025, 0.001, 0.0025, 0.01, 0.025, 0.1, 0.25, 1, 2.5, 5)
_BYTES: Final = (64, 128, 256, 512, 1232, 4096, 16_384)
_SHAPE: Final = Struct("I?HBII")
"""The layout of a shape, which is all that the metrics record of an answer: the VPC id, whether it went over
TCP, the query type, the response code, and the sizes of query and answer.
"""
_MAX_SHAPES: Final = 4096
_MAX_UPSTREAMS: Final = 256
"""The most pairs of upstream server and response code that get a histogram of their own. Further servers are
counted together as "other".
"""
_TYPES: Final = {int(each): each.name for each in Type}
_RCODES: Final = {int(each): each.name for each in Rcode}


def shape_of(vpc_id: int, tcp: bool, qtype: int, query_bytes: int, answer: bytes) -> bytes:
    """Return the shape of an answer, by which `Statistics.shapes` counts it: the VPC id, the transport, the
    query type, the response code and both sizes, packed into bytes.
    """
    return _SHAPE.pack(vpc_id, tcp, qtype, answer[3] & 0x0F, query_bytes, len(answer))


class Statistics:
    def __init__(self) -> None:
        self.shapes: defaultdict[bytes, int] = defaultdict(int)
        """The counts of answers that are not in the metrics yet, by shape (the packed VPC id, transport,
        query type, response code and sizes). So a repeated answer costs one addition, not five.
        """
        self._requests: defaultdict[int, Counter[tuple[str, ...]]] = defaultdict(Counter)
        self._responses: defaultdict[int, Counter[tuple[str, ...]]] = defaultdict(Counter)
        self._query_bytes = {("udp",): Histogram(_BYTES), ("tcp",): Histogram(_BYTES)}
        self._answer_bytes = {("udp",): Histogram(_BYTES), ("tcp",): Histogram(_BYTES)}
        self._durations = Histogram(_SECONDS)

    def add(
        self, vpc_id: int, tcp: bool, qtype: int, query_bytes: int, answer: bytes, seconds: float
    ) -> bytes:
        """Count an answer that took `seconds` to produce. Return the key in `shapes` with which to count its
        repeats.
        """
        if len(self.shapes) >= _MAX_SHAPES:
            self._aggregate()
        shape = shape_of(vpc_id, tcp, qtype, query_bytes, answer)
        self.shapes[shape] += 1
        self._durations.observe(seconds)
        return shape

    def forget(self, vpc_id: int) -> None:
        self._aggregate()
        self._requests.pop(vpc_id, None)
        self._responses.pop(vpc_id, None)

    def _aggregate(self) -> None:
        for shape, times in self.shapes.items():
            vpc_id, tcp, qtype, rcode, query_bytes, answer_bytes = _SHAPE.unpack(shape)
            proto = "tcp" if tcp else "udp"
            self._requests[vpc_id][proto, _TYPES.get(qtype, "other")] += times
            self._responses[vpc_id][_RCODES.get(rcode, "other"),] += times
            self._query_bytes[proto,].observe(query_bytes, times)
            self._answer_bytes[proto,].observe(answer_bytes, times)
        self.shapes.clear()

    def families(self, view: ClusterView) -> Iterator[Family]:
        self._aggregate()
        # Repeated answers take less than a microsecond. Reading the clock would double that.
        untimed = sum(each.count for each in self._query_bytes.values()) - self._durations.count
        self._durations.observe(0, untimed)
        requests = _named(self._requests, view)
        responses = _named(self._responses, view)
        yield Family("dns_requests_total", "Answered queries.", ("vpc", "proto", "type"), requests)
        yield Family("dns_responses_total", "Answers.", ("vpc", "rcode"), responses)
        yield Family("dns_request_size_bytes", "Size of queries.", ("proto",), self._query_bytes)
        yield Family("dns_response_size_bytes", "Size of answers.", ("proto",), self._answer_bytes)
        yield Family.single("dns_request_duration_seconds", "Time in the resolver.", self._durations)


class UpstreamTimes:
    def __init__(self) -> None:
        self._times: dict[tuple[Upstream | str, str], Histogram] = {}

    def add(self, server: Upstream, rcode: int | None, seconds: float) -> None:
        """Record how long a server took. `rcode` is None if it sent no valid reply."""
        result = "none" if rcode is None else _RCODES.get(rcode, "other")
        times = self._times.get((server, result))
        if times is None:
            to = server if len(self._times) < _MAX_UPSTREAMS else "other"
            times = self._times.setdefault((to, result), Histogram(_SECONDS))
        times.observe(seconds)

    def family(self) -> Family:
        text = "Time that an upstream server took."
        times = {(str(to), result): each for (to, result), each in self._times.items()}
        return Family("dns_proxy_request_duration_seconds", text, ("to", "rcode"), times)


def _named(by_vpc: dict[int, Counter[tuple[str, ...]]], view: ClusterView) -> dict[tuple[str, ...], int]:
    """Merge `by_vpc`, which has counts by VPC id and then by a tuple of label values, into one dict whose
    keys have the VPC's name as their first label. The counts of deleted VPCs are left out.
    """
    named: dict[tuple[str, ...], int] = {}
    for vpc_id, counts in by_vpc.items():
        vpc = view.vpc_by_id.get(vpc_id)
        if vpc is not None:
            for labels, count in counts.items():
                named[(vpc.name, *labels)] = count
    return named
