"""The records that services report for the flow log."""

import json

import pytest

from juneau.model.cluster import Vpc
from juneau.model.flow_reports import MAX_RECORDS, Flow, FlowReports
from juneau.model.pod_identity import PodIdentity

RED, BLUE = Vpc("red", 2, flow_log="DenialsAndEgress"), Vpc("blue", 3, flow_log="Denials")
DENIED = Flow("proxy", "denied", "10.0.0.5", name="a.example")
ALLOWED = DENIED._replace(verdict="allowed")


def test_the_mode_selects_verdicts():
    reports = FlowReports()
    for vpc in (RED, BLUE, Vpc("off", 4), None):
        reports.add(vpc, DENIED)
        reports.add(vpc, ALLOWED)
    found = {vpc: list(records.flows) for vpc, records in reports.take_records().items()}
    assert found == {"red": [DENIED, ALLOWED], "blue": [DENIED]}
    assert reports.take() == {}


def test_records_of_two_processes_are_summed_through_json():
    control = FlowReports()
    for service in (FlowReports(), FlowReports()):
        service.add(RED, ALLOWED, PodIdentity("ns", "job", "u1", "default", "node"), bytes=7)
        control.merge(json.loads(json.dumps(service.take())))
    records = control.take_records()["red"]
    [(flow, totals)] = records.flows.items()
    assert (flow.pod, flow.pod_uid, totals.requests, totals.bytes) == ("ns/job", "u1", 2, 14)


def test_a_flood_is_counted_and_displaces_neither_denials_nor_another_vpc():
    service, control = FlowReports(), FlowReports()
    for port in range(MAX_RECORDS + 10):
        service.add(RED, ALLOWED._replace(port=port))
    service.add(RED, DENIED)
    service.add(BLUE, DENIED)
    control.merge(service.take())
    found = {vpc: (len(each.flows), each.skipped) for vpc, each in control.take_records().items()}
    assert found == {"red": (MAX_RECORDS + 1, 10), "blue": (1, 0)}


@pytest.mark.parametrize(
    "wrong",
    [
        {"skipped": "1"},
        {"flows": [[["dns"], []]]},
        {"flows": [[list(DENIED), [float("nan"), 0.0, 1, 0, 0, 0, 0, 0]]]},
    ],
)
def test_malformed_records_are_refused(wrong):
    with pytest.raises(ValueError, match="merge flow records"):
        FlowReports().merge({"red": {"flows": [], "skipped": 0} | wrong})
