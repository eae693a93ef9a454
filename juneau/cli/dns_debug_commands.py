"""`juneau dns`: inspects the DNS resolver of a running lab or of a node."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from typing import Annotated, Any, Final

import typer

from juneau.cli import completion
from juneau.cli.command_list import CommandGroup
from juneau.cli.lab import Name, control_socket
from juneau.cli.terminal_output import (
    USAGE,
    Format,
    OutputOption,
    aligned,
    emit_json,
    emit_table,
    fail,
    handled,
    need_root,
)

app = typer.Typer(
    cls=CommandGroup,
    help="Query the DNS resolver of a lab or node, and see its cache and log.",
    no_args_is_help=True,
)

_POLL_S: Final = 0.3
_SERVER_S: Final = 15.0
"""The timeout of a request to the node, in seconds. It exceeds the resolver's wait for upstream servers."""
VpcOption = Annotated[str, typer.Option("--vpc", help="Only this Vpc.")]


def _ask(name: str, what: str, **arguments: str) -> Any:
    from juneau.node.observe.client import get

    need_root("dns")
    given = {key: value for key, value in arguments.items() if value}
    return get(control_socket(name), "service", {"name": "dns", "what": what} | given, timeout_s=_SERVER_S)


@app.command()
@handled
def query(
    domain: Annotated[str, typer.Argument(metavar="NAME", help="The full name; no search list is used.")],
    record_type: Annotated[str, typer.Argument(metavar="[TYPE]", help="For example AAAA or SRV.")] = "A",
    pod: Annotated[
        str, typer.Option(autocompletion=completion.pods, help="The client Pod: NAME or NAMESPACE/NAME.")
    ] = "",
    subnet: Annotated[str, typer.Option(help="Resolve as a Pod of this Subnet.")] = "",
    name: Name = "lab",
    output: OutputOption = Format.table,
) -> None:
    """Resolve a name as a Pod would. Print the answer as in a zone file, and where it comes from."""
    from dnslib import DNSRecord

    if bool(pod) == bool(subnet):
        fail("dns query: needs either --pod or --subnet", USAGE)
    found = _ask(name, "query", qname=domain, qtype=str(type_number(record_type)), pod=pod, subnet=subnet)
    message = DNSRecord.parse(bytes.fromhex(found.pop("message")))
    sections = {"answer": message.rr, "authority": message.auth}
    if output is Format.json:
        emit_json(found | {key: [_record(record) for record in rows] for key, rows in sections.items()})
        return
    print(f"; {found['rcode']} for {found['client']} in Subnet {found['subnet']} of Vpc {found['vpc']}")
    print(f"; source: {found['source']}")
    for record in [*message.rr, *message.auth]:
        print(record.toZone())


def type_number(record_type: str) -> int:
    from dnslib import QTYPE
    from dnslib.dns import DNSError

    try:
        return int(getattr(QTYPE, record_type.upper()))
    except DNSError:
        fail(f"dns query: unknown type {record_type}", USAGE)


def _record(record: Any) -> dict[str, Any]:
    from dnslib import QTYPE

    kind = QTYPE.get(record.rtype)
    data = record.rdata.toZone()
    return {"name": str(record.rname), "ttl": record.ttl, "type": kind, "data": data}


@app.command()
@handled
def cache(
    vpc: VpcOption = "",
    flush: Annotated[bool, typer.Option("--flush", help="Flush these replies instead.")] = False,
    name: Name = "lab",
    output: OutputOption = Format.table,
) -> None:
    """List cached replies of upstream servers, and the servers that do not reply.

    TTL is the remaining time in seconds. Expired replies are used only if no server has a new one.
    """
    if flush:
        count = _ask(name, "flush", vpc=vpc)
        if output is Format.json:
            emit_json({"flushed": count})
        else:
            print(f"flushed {count} replies")
        return
    replies = _ask(name, "cache", vpc=vpc)
    failing = _ask(name, "failing")
    if output is Format.json:
        emit_json({"replies": replies, "failing": failing})
        return
    columns = ("vpc", "name", "type", "rcode", "ttl", "server")
    rows = []
    for reply in replies:
        shown = reply | {"ttl": "expired"} if reply["stale"] else reply
        rows.append([shown[key] for key in columns])
    emit_table([column.upper() for column in columns], rows)
    for server in failing:
        print(f"server {server} does not reply")


@app.command()
@handled
def log(
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Continue until Ctrl-C.")] = False,
    vpc: VpcOption = "",
    name: Name = "lab",
    output: OutputOption = Format.table,
) -> None:
    """Print the latest queries of Vpcs with virtualServices.dns.queryLog: true.

    SOURCE is "local" for names of the cluster, otherwise "cache" or "upstream". With -f and -o json, each
    line is a query.
    """
    found = _ask(name, "log", vpc=vpc)
    if output is Format.json and not follow:
        emit_json(found)
        return
    if output is Format.table:
        print(*aligned([_COLUMNS], _WIDTHS), flush=True)
    while True:
        for row in found:
            if output is Format.json:
                print(json.dumps(row))
            else:
                print(*aligned([_line(row)], _WIDTHS))
        if not follow:
            return
        print(end="", flush=True)
        last = found[-1]["number"] if found else 0
        while not (found := _ask(name, "log", vpc=vpc, after=str(last))):
            time.sleep(_POLL_S)


_COLUMNS: Final = ("TIME", "VPC", "CLIENT", "TYPE", "RCODE", "SOURCE", "MS", "NAME")
_WIDTHS: Final = (12, 12, 15, 5, 8, 8, 8, 0)


def _line(row: dict[str, Any]) -> Sequence[str]:
    clock = time.strftime("%H:%M:%S", time.localtime(row["time"])) + f"{row['time'] % 1:.3f}"[1:]
    keys = ("vpc", "client", "type", "rcode", "source", "ms", "name")
    return clock, *(str(row[key]) for key in keys)
