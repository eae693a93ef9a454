"""When a worker asks to be restarted. tests/lab/test_worker_limits.py reaches the real limits."""

import errno
import logging
from types import SimpleNamespace

import pytest

from juneau.worker.process import resource_monitor
from juneau.worker.process.resource_monitor import ResourceMonitor
from juneau.worker_protocol import codec
from juneau.worker_protocol.worker_metrics import Resource, Usage

ERRORS = {
    Resource.MEMORY: MemoryError(),
    Resource.THREADS: RuntimeError("can't start new thread"),
    Resource.FILES: OSError(errno.EMFILE, "Too many open files"),
}


class Worker:
    def __init__(self, resource, workers_of_user=1):
        self.resource = resource
        self.percent = 0
        self.connections = 0
        self.reports = []
        self.monitor = ResourceMonitor(
            self.measure, self.reports.append, workers_of_user, lambda: self.connections
        )

    def measure(self, resource):
        return Usage(resource, self.percent, 100)

    def run(self, seconds, percent, error=None):
        """Return whether it has asked for a restart."""
        self.percent = percent
        for _ in range(0, seconds, 2):
            logging.getLogger("shop").error("a request", exc_info=error)
            self.monitor.check(self.resource)
        return any(kind == "exhausted" for kind, *_ in self.reports)


@pytest.fixture(autouse=True)
def collector(monkeypatch):
    monkeypatch.setattr(logging, "_logRecordFactory", logging.getLogRecordFactory())
    monkeypatch.setattr(resource_monitor, "gc", SimpleNamespace(collect=lambda: None))
    return resource_monitor.gc


@pytest.fixture(params=Resource)
def worker(request):
    return Worker(request.param)


def test_a_full_worker_has_20_seconds_to_recover_each_time(worker):
    assert not worker.run(20, percent=100)
    assert not worker.run(2, percent=50)
    assert not worker.run(20, percent=100)
    assert worker.run(2, percent=100)


@pytest.mark.parametrize("resource", [Resource.FILES, Resource.THREADS])
def test_a_worker_is_restarted_only_once_connections_no_longer_explain_its_usage(resource, caplog):
    worker = Worker(resource)
    worker.connections = 95
    assert not worker.run(100, percent=100, error=ERRORS[resource])
    assert caplog.text.count("for 95 open connections") == 1

    worker.connections = 5
    assert not worker.run(20, percent=100)
    assert worker.run(2, percent=100)


def test_connections_explain_no_memory():
    worker = Worker(Resource.MEMORY)
    worker.connections = 1000
    assert worker.run(22, percent=100)


def test_high_usage_is_no_reason_while_nothing_fails_for_it(worker):
    assert not worker.run(100, percent=95, error=ValueError())
    assert worker.reports == [("usage", Usage(worker.resource, 95, 100))]


def test_oversized_requests_restart_no_worker_that_has_room(worker):
    worker.run(2, percent=80)
    assert not worker.run(100, percent=70, error=ERRORS[worker.resource])


def test_rare_oversized_requests_restart_no_worker_near_its_limit(worker):
    for _ in range(3):
        assert not worker.run(400, percent=90)
        assert not worker.run(2, percent=90, error=ERRORS[worker.resource])


def test_repeated_failures_near_the_limit_restart_it_also_if_a_library_wraps_them(worker):
    wrapped = ConnectionError("all attempts failed")
    wrapped.__cause__ = ExceptionGroup("attempts", [ValueError(), ERRORS[worker.resource]])
    assert worker.run(24, percent=80, error=wrapped)


def test_a_failure_counts_that_is_logged_without_its_exception():
    try:
        raise MemoryError
    except MemoryError:
        assert Worker(Resource.MEMORY).run(24, percent=80)


def test_garbage_is_no_reason(worker, collector):
    collector.collect = lambda: setattr(worker, "percent", 50)
    assert not worker.run(100, percent=100)


def test_workers_of_one_user_can_exhaust_its_threads_together():
    worker = Worker(Resource.THREADS, workers_of_user=2)
    assert worker.run(24, percent=50, error=ERRORS[Resource.THREADS])


def test_an_error_may_be_its_own_cause():
    error = ValueError()
    error.__cause__ = error
    assert resource_monitor.lacking_resource(error) is None


@pytest.mark.parametrize("report", [("disk", 1, 2), ("files", 1, 0), ("files", -1, 2), ("files", 10**400, 2)])
def test_a_malformed_report_is_refused(report):
    with pytest.raises(ValueError, match=report[0]):
        codec.from_json(Usage, dict(zip(Usage._fields, report, strict=True))).checked()
