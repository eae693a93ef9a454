"""The sub-commands of `kubectl juneau`."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import typer

from juneau.base.control_characters import escape_text
from juneau.cli.command_list import CommandGroup
from juneau.cli.dns_debug_commands import VpcOption, type_number
from juneau.cli.escaped_output import escaped_output
from juneau.cli.kubectl import (
    api_server_backends,
    describe_as_tenant,
    dns_query,
    egress_holders,
    encryption_checks,
    encryption_warning,
    node_comparison,
    pod_checks,
    preflight_events,
    system_pod_checks,
    virtual_service_checks,
    workload_admission,
)
from juneau.cli.kubectl import describe as object_report
from juneau.cli.kubectl.cluster_client import SYSTEM, Cluster, ClusterError, Forbidden, call_in_parallel
from juneau.cli.kubectl.findings_report import Fact, print_report
from juneau.cli.kubectl.sysdump import write_sysdump
from juneau.cli.kubectl.trace import Trace, check_can_send
from juneau.cli.terminal_output import FAILED, USAGE, Format, OutputOption, emit_json, fail
from juneau.control.api.discovery.kind_names import UnknownKind, find_kind
from juneau.control.api.resources import NATGateway, Node, Pod, Service, Subnet, Vpc
from juneau.control.ipam_audit import open_vpcs

_KUBECTL_OPTIONS: Final = ("kubeconfig", "context", "as")
_HELP: Final = """Find out why the network of a Pod does not work.

\b
A Pod does not start:     kubectl juneau describe pod NAME
A connection fails:       kubectl juneau trace --from POD --to TARGET:PORT
A name does not resolve:  kubectl juneau dns query NAME --pod POD
Anything else:            kubectl juneau audit

These exit with 1 if they find a problem. All commands take kubectl's options -n (--namespace), --context,
--kubeconfig and --as.
"""

app = typer.Typer(
    cls=CommandGroup,
    help=_HELP,
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
)
dns = typer.Typer(
    cls=CommandGroup,
    help="Resolve a name as a Pod does; see the caches and query logs.",
    no_args_is_help=True,
)
app.add_typer(dns, name="dns")

Nodes = Annotated[list[str] | None, typer.Option("--node", help="Only this node. May be repeated.")]


def run() -> None:
    """Run the plugin. kubectl's own options are parsed first, because they may be anywhere on the line."""
    parser = argparse.ArgumentParser("kubectl juneau", add_help=False, allow_abbrev=False)
    parser.add_argument("-n", "--namespace", default="")
    for name in _KUBECTL_OPTIONS:
        parser.add_argument(f"--{name}")
    parsed, other_arguments = parser.parse_known_args()
    values = vars(parsed)
    kubectl_options = [f"--{name}={values[name]}" for name in _KUBECTL_OPTIONS if values[name]]
    try:
        app(other_arguments, prog_name=parser.prog, obj=Cluster(kubectl_options, parsed.namespace))
    except ClusterError as error:
        sys.exit(escape_text(f"error: {error}"))


@app.callback()
def _before_each_command(context: typer.Context) -> None:
    context.with_resource(escaped_output())


@app.command()
def describe(
    context: typer.Context,
    kind: Annotated[str, typer.Argument(help="pod, service, vpc, subnet, vpcendpoint, node, …")],
    name: Annotated[str, typer.Argument(help="NAME or NAMESPACE/NAME.")] = "",
    output: OutputOption = Format.table,
) -> None:
    """Show the network of an object, and its problems.

    For Pods and Services, the role view in their namespace is enough.
    """
    cluster: Cluster = context.obj
    if not name:  # the user may have written KIND/NAME
        kind, _, name = kind.partition("/")
    if not name:
        fail(f"describe {kind}: give a kind and a name (kubectl juneau audit checks all objects)", USAGE)

    try:
        resource_class = find_kind(kind)
    except UnknownKind as error:
        fail(str(error), USAGE)
    try:
        resource = cluster.find(resource_class, name)
        holders = egress_holders.find_holders_for_object(cluster, resource)
        facts = [
            *object_report.object_facts(cluster, resource),
            *holders.facts,
            *object_report.control_plane_notes(cluster),
        ]
        problems = [*object_report.find_problems(cluster, resource), *holders.findings]
    except Forbidden:
        if resource_class not in describe_as_tenant.KINDS:  # there is no reduced report for other kinds
            raise
        # A tenant may read only its namespace, so run the checks that need no more than that.
        facts, problems = describe_as_tenant.describe_readable(cluster, resource_class, name)
    print_report(facts, problems, output)


@app.command()
def trace(
    context: typer.Context,
    source: Annotated[
        str,
        typer.Option("--from", help="The client: a Pod as NAME or NAMESPACE/NAME, or an external address."),
    ],
    target: Annotated[
        str,
        typer.Option(
            "--to", help="A Pod, a DNS name or an address; then :PORT or :PORT/udp, or else a ping."
        ),
    ],
    output: OutputOption = Format.table,
    node: Annotated[str, typer.Option(help="The node at which an external client's packet arrives.")] = "",
    router: Annotated[
        str,
        typer.Option(
            help="The Pod that forwards an external client's packet. By default, the router to which a"
            " target Pod's table leads the client's address."
        ),
    ] = "",
) -> None:
    """Say which rule, route or missing backend stops a packet.

    No packet is sent to a Pod. If the path crosses nodes, a few packets test the VXLAN overlay.
    """
    cluster: Cluster = context.obj
    if "://" in target:
        fail(f"--to {target}: write the host and the port, such as web:80, instead of a URL", USAGE)
    packet_trace = Trace(cluster, source, node, router)
    findings = packet_trace.to(target)
    print_report([*packet_trace.facts, *object_report.control_plane_notes(cluster)], findings, output)


@dns.command()
def query(
    context: typer.Context,
    name: Annotated[str, typer.Argument(help="Without a final dot, the Pod's search list is used.")],
    pod: Annotated[str, typer.Option("--pod", help="The client Pod: NAME or NAMESPACE/NAME.")],
    record_type: Annotated[str, typer.Argument(metavar="[TYPE]", help="For example AAAA or SRV.")] = "A",
    output: OutputOption = Format.table,
) -> None:
    """Resolve a name as a Pod does, or say why that fails."""
    cluster: Cluster = context.obj
    qtype = type_number(record_type)
    client = cluster.find(Pod, pod)
    facts = [("from", f"{client}, {object_report.pod_location(cluster, client)}")]
    findings = check_can_send(cluster, client) or list(pod_checks.check_dns_server(cluster, client))
    if not findings:  # the Pod can send queries, and sends them to its Subnet's DNS server
        answer = dns_query.resolve(cluster, client, name, qtype)
        facts += answer.facts()
        if not answer.has_record_of_type(qtype):
            findings = dns_query.explain_missing_records(cluster, client, answer)
    print_report(facts, findings, output)


@app.command()
def audit(
    context: typer.Context,
    output: OutputOption = Format.table,
    nodes: Annotated[
        list[str] | None, typer.Option("--node", help="Compare only this node. May be repeated.")
    ] = None,
    no_nodes: Annotated[bool, typer.Option("--no-nodes", help="Compare no node.")] = False,
) -> None:
    """Look for problems in all objects of the cluster.

    Also for addresses that IPAM has leaked or allocated twice, and for settings of Cilium that break juneau.
    Then it compares what each node has applied with these objects. It queries no DNS server. It submits the
    Pod templates of workloads in Subnets as a dry run, which creates nothing.
    """
    cluster: Cluster = context.obj
    if nodes and no_nodes:
        fail("--node and --no-nodes exclude each other", USAGE)

    cni_facts, findings = object_report.audit_with_cni(cluster)

    # The checks that ask the nodes' daemons.
    node_facts: list[Fact] = []
    if not no_nodes:
        node_facts, differences = node_comparison.compare_nodes(cluster, _chosen_node_names(cluster, nodes))
        findings += differences
    if not no_nodes and not nodes:  # to find the holder of an egress address, all nodes must be asked
        egress_addresses = egress_holders.egress_addresses_of(cluster.all(NATGateway))
        holders = egress_holders.find_holders(cluster, egress_addresses)
        node_facts += holders.facts
        findings += holders.findings
    nodes_to_ask = [] if no_nodes else _chosen_node_names(cluster, nodes)
    encryption = encryption_checks.check_encryption(cluster, nodes_to_ask)
    node_facts += encryption.facts
    findings += encryption.findings

    # Notes and warnings, which do not count as problems.
    object_counts = (f"{len(cluster.objects.all(kind))} {kind.plural}" for kind in (Node, Vpc, Subnet, Pod))
    open_vpc_notes = (("note", text) for text in open_vpcs(cluster.objects))
    facts = [
        ("checked", ", ".join(object_counts)),
        *node_facts,
        *virtual_service_checks.package_version_facts(cluster),
        *open_vpc_notes,
    ]
    facts += cni_facts
    facts += preflight_events.init_image_warnings(cluster)
    facts += api_server_backends.reachability_notes(cluster, cluster.objects.all(Service))
    facts += object_report.almost_full_warnings(cluster)
    facts += encryption_warning.unencrypted_overlay_warnings(cluster, encryption.required_on)
    facts += workload_admission.workload_facts(cluster)
    print_report(facts, findings, output)


@app.command()
def sysdump(
    context: typer.Context,
    file: Annotated[Path | None, typer.Argument(help="Default: juneau-sysdump-TIME.zip")] = None,
) -> None:
    """Collect objects, counters and logs for a bug report.

    It has names, labels and addresses, but no Secrets, and no variables or arguments of containers.
    """
    cluster: Cluster = context.obj
    file = file or Path(time.strftime("juneau-sysdump-%Y%m%d-%H%M%S.zip"))
    cluster.read(SYSTEM)  # create no file if the cluster is unreachable
    try:
        with open(file, "xb", opener=partial(os.open, mode=0o600)) as archive:
            errors = write_sysdump(cluster, archive)
    except OSError as error:
        fail(f"write {file}: {error.strerror} (name another file)", FAILED)
    for text in errors:
        print(f"warning: not collected: {text}", file=sys.stderr)
    print(file)


# Commands of `juneau` that run on each node


@app.command()
def services(context: typer.Context, nodes: Nodes = None, output: OutputOption = Format.table) -> None:
    """List DNS and the other services of each node, with their state in each Subnet."""
    _run_on_nodes(context.obj, nodes, output, "services")


@app.command()
def tasks(
    context: typer.Context,
    package: Annotated[str, typer.Argument(help="Show only the workers of this package.")] = "",
    vpc: Annotated[str, typer.Option(help="Show only the tasks of this Vpc.")] = "",
    nodes: Nodes = None,
    output: OutputOption = Format.table,
) -> None:
    """Show where the requests, handlers and tasks of services wait on each node, the oldest first."""
    _run_on_nodes(context.obj, nodes, output, "tasks", f"--vpc={vpc}", *([package] if package else []))


@app.command()
def flows(
    context: typer.Context,
    endpoint: Annotated[str, typer.Option(help="Show the flows to this VpcEndpoint.")] = "",
    nodes: Nodes = None,
    output: OutputOption = Format.table,
) -> None:
    """List flows to DNS and other services, or to a VpcEndpoint."""
    _run_on_nodes(context.obj, nodes, output, "flows", f"--endpoint={endpoint}")


@app.command()
def drops(
    context: typer.Context,
    everything: Annotated[bool, typer.Option("--all", "-a", help="Show all counters.")] = False,
    nodes: Nodes = None,
    output: OutputOption = Format.table,
) -> None:
    """Show the dropped packets of each node by reason."""
    _run_on_nodes(context.obj, nodes, output, "drops", *(["--all"] if everything else []))


@app.command()
def denials(
    context: typer.Context,
    vpc: Annotated[str, typer.Option(help="Show only the Pods of this Vpc.")] = "",
    nodes: Nodes = None,
    output: OutputOption = Format.table,
) -> None:
    """List what NetworkPolicies have denied on each node, the latest first."""
    _run_on_nodes(context.obj, nodes, output, "denials", f"--vpc={vpc}")


@dns.command()
def cache(
    context: typer.Context,
    vpc: VpcOption = "",
    flush: Annotated[bool, typer.Option("--flush", help="Flush these replies instead.")] = False,
    nodes: Nodes = None,
    output: OutputOption = Format.table,
) -> None:
    """List cached replies, and the servers that do not reply."""
    _run_on_nodes(context.obj, nodes, output, "dns", "cache", f"--vpc={vpc}", *(["--flush"] if flush else []))


@dns.command()
def log(
    context: typer.Context, vpc: VpcOption = "", nodes: Nodes = None, output: OutputOption = Format.table
) -> None:
    """Print the latest queries of Vpcs that have a query log."""
    _run_on_nodes(context.obj, nodes, output, "dns", "log", f"--vpc={vpc}")


def _chosen_node_names(cluster: Cluster, nodes: list[str] | None) -> list[str]:
    """Return the names in `nodes`, or those of all nodes if there are none. Raise ClusterError for an unknown
    one.
    """
    chosen = [cluster.find(Node, name) for name in nodes] if nodes else cluster.all(Node)
    return [node.name for node in chosen]


def _run_on_nodes(cluster: Cluster, nodes: list[str] | None, output: Format, *command: str) -> None:
    """Run `juneau COMMAND` on these nodes, or on all, and print the outputs. Exit with 1 if a node fails."""
    node_names = _chosen_node_names(cluster, nodes)
    cluster.read(SYSTEM)  # once, before the parallel calls need the daemons' Pods
    results = call_in_parallel(
        node_names,
        lambda node: cluster.kubectl(*cluster.exec_arguments(node), "juneau", *command, f"--output={output}"),
    )
    outputs = {node: text for node, text in results.items() if isinstance(text, str)}
    if output is Format.json:
        emit_json({node: json.loads(text) for node, text in outputs.items()})
    else:
        print("\n".join(f"node {node}\n{text}" for node, text in outputs.items()), end="", flush=True)

    errors = []
    for node, result in results.items():
        if isinstance(result, ClusterError):
            # A daemon that is not ready explains more than the error of `kubectl exec`.
            daemon_problem = next(system_pod_checks.check_daemon(cluster, node), None)
            errors.append(daemon_problem.cause if daemon_problem else f"node {node}: {result}")
    if errors:
        fail("\n".join(errors), FAILED)
