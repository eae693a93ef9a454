"""The pytest plugin of `make test-slow-sample`, which leaves the tests in nightly.txt to the nightly run.

What a test proves decides whether it may be listed there; see docs/decisions/0063-test-tiers.md. Names are
those of tests/harness/tiers.py.

`python -m tests.harness.slow_sample FILE` reads the durations of a run, and shows where the sample could save
time.
"""

import sys
from collections import Counter, defaultdict
from pathlib import Path

from tests.harness import tiers

NIGHTLY = tiers.TESTS / "nightly.txt"
SHOWN_CANDIDATES = 60


def functions(file, *names):
    return {f"{file}::test_{name}" for name in names}


CHECKS_OF_THE_TOOLS = {
    *functions(
        "testing/fuzz/test_fuzz_checks.py",
        "a_bug_is_found_unless_its_check_is_off",
        "a_server_may_drop_data_for_a_slow_reader_but_not_stop_sending",
        "legitimate_behaviour_is_no_finding",
        "silence_after_one_other_word_is_listed_and_counts_if_strict",
    ),
    *functions(
        "testing/fuzz/test_fuzz_clients.py",
        "a_bug_is_found",
        "a_client_that_never_reconnects_is_listed_and_counts_if_strict",
        "a_correct_client_has_no_finding",
        "a_lost_slot_shows_when_the_pool_is_empty",
    ),
    *functions(
        "testing/fuzz/test_fuzz_leftovers.py",
        "a_client_must_send_the_rest",
        "a_server_must_send_the_rest",
        "the_first_case_finds_an_unread_body",
        "the_writers_of_clients_that_have_left_are_a_leak",
    ),
    *functions(
        "testing/fuzz/test_fuzz_production_faults.py",
        "a_bug_of_a_client_is_found_by_a_case_of_the_search",
        "a_close_that_discards_the_reply_is_found_although_the_session_stays_open",
        "a_reset_that_discards_the_reply_is_found",
    ),
    *functions(
        "testing/fuzz/test_fuzz_tenants.py",
        "a_case_shows_the_leak",
        "a_lost_update_is_a_race_unless_a_lock_prevents_it",
        "a_ticket_of_one_vpc_must_not_work_in_another",
    ),
    "testing/fuzz/test_fuzz_search.py::test_hypothesis_finds_what_fails_the_own_check_and_stores_it",
    "testing/test_service_defects.py::test_a_planted_defect_is_found",
}
COMPARISONS_WITH_ORIGINALS = {
    "foreign/test_clients.py",
    "lab/test_third_party_servers.py",
    "netstack/aio/test_aio_reader.py",
    "netstack/aio/test_aio_tls_protocol.py",
    "netstack/test_like_kernel.py",
    "netstack/wire",
    "run/test_run_like_outside.py::test_without_a_terminal",
    "servers/test_wsgi.py::test_it_behaves_as_under_gunicorn",
    "services/dns/test_upstreams_like_glibc.py",
    "services/dns/test_wire.py",
    "services/proxy/test_proxy_against_h11.py",
    "sockets/test_sockets_like_linux.py",
    "testing/network/test_like_cpython.py",
    "testing/network/test_like_linux.py",
    "tunnel/test_resolver_like_glibc.py",
}
PROMISES_OF_SECURITY = {
    # Pods: addresses, other Vpcs and policies
    "packetplane",
    "lab/test_between_vpcs.py",
    "lab/test_network_policy_traffic.py",
    "lab/test_routers.py",
    # Pods: ingress, egress and allowed domains
    "lab/test_cluster_network_policy_traffic.py",
    "lab/test_egress_address.py",
    "lab/test_egress_by_name.py",
    "lab/test_extra_pod_cidrs.py",
    "lab/test_nat_gateway_egress.py",
    "lab/test_node_ports_and_api_server.py",
    "lab/test_routed_subnets.py",
    "services/proxy/test_proxy_policy.py",
    # Pods: hostile packets and quotas
    "lab/test_conntrack_quota.py",
    "lab/test_encryption_required.py",
    "lab/test_hostile_pod.py",
    "lab/test_noisy_neighbour.py",
    "netstack/tcp/test_bounded_work.py",
    # Tenants. Admission and roles have fast tests, and tests on an API server, which CI all runs.
    "cni/test_daemon.py::test_a_runtime_without_annotations_starts_no_pod_outside_its_vpc",
    "lab/test_strict_lab.py",
    # Services: the caller, connections to Pods, and the worker's sandbox
    "lab/test_forged_callers.py",
    "lab/test_service_state.py",
    "servers/test_app_keyword.py::test_sockets_go_to_the_nodes_network_and_readiness_is_for_one_vpc",
    *functions(
        "lab/test_service_identity.py",
        "a_secret_is_rotated_and_only_its_package_has_it",
        "each_kind_of_server_knows_the_caller_at_the_name_and_at_the_address",
    ),
    *functions(
        "lab/test_workers.py",
        "a_worker_cannot",
        "a_worker_cannot_send_through_the_overlay_to_other_nodes",
        "a_worker_reaches_neither_the_node_nor_its_services",
        "others_answer_while_a_service",
    ),
    # The status page, and `juneau run`
    "lab/test_monitoring.py::test_the_status_page_needs_its_secret_url",
    "run/test_untrusted_code.py",
}
PROMISES_OF_RELEASES = {"promises", "lab/test_handover.py"}
DOCUMENTS = {
    # The tutorial, and the example of a first change
    "docs/test_writing_a_service.py",
    "lab/test_extending.py",
    # Figures and limits that a change outside bench/ can outdate
    "bench/test_bench_document.py",
    "bench/test_bench_limits.py::test_each_limit_has_a_test_and_each_figure_a_limit",
    "bench/test_bench_scale.py",
}
ALWAYS = (
    CHECKS_OF_THE_TOOLS | COMPARISONS_WITH_ORIGINALS | PROMISES_OF_SECURITY | PROMISES_OF_RELEASES | DOCUMENTS
)
"""In the sample, however long they take, and also if nightly.txt has their file or folder."""

ROWS = {
    "lab/test_failed_starts.py::test_the_old_daemon_stays_ready_and_restores_its_mode": {
        "disabled-optional-set key and port-SIGKILL",
        "disabled-optional-sync maps-error",
    },
    "lab/test_handover.py::test_a_broken_version_gets_no_packet": {"resolver-DNS does not resolve"},
    "lab/test_handover.py::test_the_node_serves_after_either_side_is_killed": {"asked-old", "locked-new"},
    "lab/test_noisy_neighbour.py::test_another_tenant_beside_the_worst_objects": {
        "pod",
        "service",
        "network_policy",
    },
    "lab/test_workers.py::test_others_answer_while_a_service": {"allocates without end", "gets SIGKILL"},
    "lab/test_worker_limits.py::test_a_worker_that_stays_full_without_clients_is_restarted_with_the_cause": {
        "files-4096 open files"
    },
    "foreign/test_clients.py::test_connections_and_timeouts_are_those_of_the_kernel_and_repeat_exactly": {
        "httpx"
    },
    # Each place of the stack once. In the fast tier, `test_a_few_programs` has stack-uvloop.
    "netstack/test_like_kernel.py::test_programs_observe_what_they_do_on_the_kernel": {
        "tcp-service",
        "tcp-stack-asyncio",
        "tls-hosts",
        "tls-through-uvloop",
        "udp-service",
        "udp-through-asyncio",
    },
    "netstack/test_like_kernel.py::test_thousands_of_small_writes": {"service"},
    "netstack/test_linux_router.py::test_a_transfer_in_each_direction_under_loss": {
        "ipv4-offload-2",
        "ipv6-no-offload-2",
    },
    "sockets/test_sockets_like_linux.py::test_through": {"SteadyAsyncio-127.0.0.1", "SteadyUvloop-::1"},
    "testing/fuzz/test_fuzz_production_faults.py::test_a_bug_of_a_client_is_found_by_a_case_of_the_search": {
        "keeps_a_damaged_connection",
        "loses_its_reader",
        "retries_a_dead_connection",
    },
    "testing/network/test_like_linux.py::test_calls_have_the_results_of_linux": {"Tcp", "UdpBothFamilies"},
    "tunnel/test_resolver_like_glibc.py::test_the_resolver_finds_what_glibc_finds": {"asyncio"},
}
"""Long tables, with the ids of the rows that the sample keeps."""


def row_of(test):
    return test.partition("[")[2].removesuffix("]")


def sample_of(tests):
    """Return those of pytest's node ids that CI runs."""
    tables = defaultdict(set)
    for test in tests:
        tables[tiers.function_of(test)].add(test)

    nightly = tiers.measured(NIGHTLY)
    sample = set()
    for function, table in tables.items():
        names = tiers.names(function)
        if names & nightly and not names & ALWAYS:
            continue

        rows = ROWS.get(function)
        if rows and rows <= set(map(row_of, table)):
            sample |= {test for test in table if row_of(test) in rows}
        else:  # also if a row was renamed, which must not take it out of CI
            sample |= table
    return sample


def report(durations):
    """Yield the sample's time, and its longest functions that may run nightly instead.

    `durations` has the lines of tests/harness/durations.py.
    """
    records = [line.split("\t", 2) for line in durations]
    sample = sample_of(test for _, _, test in records)
    total_s = sample_s = 0.0
    candidates = Counter()
    for seconds, phase, test in records:
        total_s += float(seconds)
        if test not in sample:
            continue
        sample_s += float(seconds)

        # A fixture's time is not saved: the next test of the file would start it.
        function = tiers.function_of(test)
        if phase == "call" and not tiers.names(function) & ALWAYS:
            candidates[function] += float(seconds)

    yield f"The sample has {sample_s:.0f} of {total_s:.0f} s, summed over all processes."
    for function, seconds in candidates.most_common(SHOWN_CANDIDATES):
        yield f"{seconds:.1f}\t{function}"


def pytest_collection_modifyitems(config, items):
    sample = sample_of(item.nodeid for item in items)
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid not in sample])
    items[:] = [item for item in items if item.nodeid in sample]


def pytest_terminal_summary(terminalreporter):
    terminalreporter.write_line(
        f"left out: tests/nightly.txt, and rows of {len(ROWS)} long tables (make test-slow)"
    )


if __name__ == "__main__":
    print(*report(Path(sys.argv[1]).read_text().splitlines()), sep="\n")
