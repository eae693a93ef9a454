"""Compares the C header, compiled by clang, with its Python mirror: sizes, offsets and the enum."""

from __future__ import annotations

import json
import platform
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from juneau.model import kernel_dns_cache
from juneau.model.ids import DEFAULT_VPC_ID, ServiceId
from juneau.model.netpol import cluster_policy
from juneau.packetplane import PlaneSettings
from juneau.packetplane.bpf import abi, abi_cluster_policy, loader
from juneau.services.built_in.dns.forwarder import STALE_TTL

HEADER = loader.source_directory() / "include" / "juneau_abi.h"
needs_tools = pytest.mark.skipif(not shutil.which("clang"), reason="no clang (apt install clang)")


@pytest.fixture(scope="module")
def btf(tmp_path_factory: pytest.TempPathFactory, working_bpftool: None) -> list[dict[str, Any]]:
    directory = tmp_path_factory.mktemp("btf")
    source, built = directory / "layout.c", directory / "layout.o"
    declared = [
        f"struct {name} a_{name};" for name in re.findall(r"^struct (\w+) {", HEADER.read_text(), re.M)
    ]
    source.write_text("\n".join([f'#include "{HEADER}"', *declared, "enum plane_counter a_counter;"]))
    includes = Path(f"/usr/include/{platform.machine()}-linux-gnu")
    command = ["clang", "-g", "-O2", "-target", "bpf", f"-I{includes}", "-c", str(source), "-o", str(built)]
    subprocess.run(command, check=True, timeout=30)
    dump = subprocess.run(
        ["bpftool", "-j", "btf", "dump", "file", str(built)], check=True, capture_output=True, timeout=30
    )
    types: list[dict[str, Any]] = json.loads(dump.stdout)["types"]
    return types


@needs_tools
@pytest.mark.parametrize("name", abi.STRUCTS)
def test_structs_have_the_same_size_and_offsets_as_in_c(btf: list[dict[str, Any]], name: str) -> None:
    layout, fields = abi.STRUCTS[name]
    [found] = [entry for entry in btf if entry["kind"] == "STRUCT" and entry["name"] == name]
    members = [member for member in found["members"] if not member["name"].startswith("pad")]
    assert layout.size == found["size"]
    assert [member["name"] for member in members] == [field.rstrip("_") for field in fields]
    places = [abi.place(name, field)[0] for field in fields]
    assert places == [member["bits_offset"] // 8 for member in members]


@needs_tools
def test_all_padding_has_a_name(btf: list[dict[str, Any]]) -> None:
    """The kernel would hash hidden padding, which Python does not write."""
    sizes = {entry["id"]: entry for entry in btf}
    for name in abi.STRUCTS:
        [found] = [entry for entry in btf if entry["kind"] == "STRUCT" and entry["name"] == name]
        assert sum(size_of(sizes, member["type_id"]) for member in found["members"]) == found["size"], name


@needs_tools
def test_counters_have_the_same_names_and_numbers(btf: list[dict[str, Any]]) -> None:
    [found] = [entry for entry in btf if entry["kind"] == "ENUM" and entry["name"] == "plane_counter"]
    in_c = {value["name"]: value["val"] for value in found["values"]}
    assert in_c.pop("PLANE_COUNTERS") == abi.COUNTER_SLOTS
    assert in_c == {which.name: which.value for which in abi.PlaneCounter}
    assert max(abi.PlaneCounter) < abi.COUNTER_SLOTS


@needs_tools
def test_structs_only_grow_at_their_end(btf: list[dict[str, Any]]) -> None:
    """An upgrade converts the entries of pinned maps by adding zeros: docs/decisions/0019-upgrades.md."""
    types = {entry["id"]: entry for entry in btf}
    lines = Path(__file__).with_name("map_layouts.txt").read_text().splitlines()
    known = {name: set(fields) for name, *fields in map(str.split, lines[1:])}
    structs = [entry for entry in btf if entry["kind"] == "STRUCT"]
    assert known.keys() <= {struct["name"] for struct in structs}, "remove it from map_layouts.txt"
    for struct in structs:
        name, before = struct["name"], known.get(struct["name"], set())
        fields = {
            f"{member['name']}={member['bits_offset'] // 8}+{size_of(types, member['type_id'])}"
            for member in struct["members"]
            if not member["name"].startswith("pad")
        }
        assert before <= fields, f"{name}: running nodes have these fields (add new ones at the end)"
        assert fields == before, f"{name}: add the new fields to map_layouts.txt"


def test_constants_have_the_same_values() -> None:
    in_c = dict(re.findall(r"#define (ENDPOINT_\w+|JUNEAU_DEFAULT_VPC) (\d+)", HEADER.read_text()))
    mirrored = {name: value for name, value in vars(abi).items() if re.fullmatch("ENDPOINT_[A-Z_]+", name)}
    numbers = {name: value for name, value in mirrored.items() if isinstance(value, int)}
    assert len(numbers) > 3
    assert numbers == {name: int(in_c[name]) for name in numbers}
    assert int(in_c["JUNEAU_DEFAULT_VPC"]) == DEFAULT_VPC_ID


def test_the_dns_cache_has_the_limits_of_the_resolver() -> None:
    in_c = re.findall(r"#define DNS_CACHE_(\w+) (\d+)", HEADER.read_text())
    assert {name: int(value) for name, value in in_c} == {
        "SERVICE_ID": ServiceId.DNS,
        "QUERY_BYTES": kernel_dns_cache.MAX_QUERY_BYTES,
        "REPLY_BYTES": kernel_dns_cache.MAX_REPLY_BYTES,
        "RECORDS": kernel_dns_cache.MAX_RECORDS,
        "STALE_TTL": STALE_TTL,
    }


def test_cluster_network_policies_have_the_same_limits() -> None:
    in_c = re.findall(r"#define CLUSTER_(\w+) (\d+)", HEADER.read_text())
    assert {name: int(value) for name, value in in_c} == {
        "RULES": cluster_policy.DIRECTION_RULES,
        "ADMIN_RULES": cluster_policy.ADMIN_RULES,
        "NAME_RULES": cluster_policy.POD_NAME_RULES,
        "NAMED_PORTS": cluster_policy.POD_NAMED_PORTS,
        "UNCERTAIN": cluster_policy.UNCERTAIN,
        "PREFIX_BITS": abi_cluster_policy.PREFIX_BITS,
    }


def test_columns_are_the_fields_of_unpacked_structs() -> None:
    keys = [abi.EndpointFlowKey(n, b"\x0a\x50\0\x0a", b"\x0a\x50\xff\x02", 9, 80, 6) for n in (5, 70_000)]
    array = memoryview(b"".join(key.pack() for key in keys))
    assert abi.column("endpoint_flow_key", "ifindex")(array) == [key.ifindex for key in keys]
    assert abi.column("endpoint_flow_key", "proto")(array) == [6, 6]
    addresses = abi.column("endpoint_flow_key", "endpoint_ip")(array)
    assert addresses == [abi.address_number(key.endpoint_ip) for key in keys]


def test_every_counter_is_used_by_the_program() -> None:
    files = set(loader.source_directory().glob("**/*.[ch]")) - {HEADER}
    source = "".join(file.read_text() for file in files)
    assert [which.name for which in abi.PlaneCounter if which.name not in source] == []


@pytest.mark.root
def test_maps_have_the_same_names_and_sizes() -> None:
    in_c = loader.compiled(PlaneSettings()).maps
    assert {name: (info.key_size, info.value_size) for name, info in in_c.items()} == {
        spec.name: (spec.key_size, spec.value_size) for spec in abi.MAPS
    }


def test_stamps_differ_for_subnet_ids_with_the_same_lower_16_bits() -> None:
    assert abi.Stamp(abi.STAMP_TAG, 1, abi.STAMP_TAG, 5).pack().hex() == "024a00000001024a00000005"
    assert abi.Stamp(abi.STAMP_TAG, 0x10001, abi.STAMP_TAG, 5).pack().hex() == "024a00010001024a00000005"


def test_unpacking_reverses_packing() -> None:
    flow = abi.FlowKey(0x10001, b"\x0a\x50\0\x0a", b"\x0a\x50\0\x02", 40_000, 53, 17)
    record = abi.FlowValue(1, 2, 3, b"abcdef", b"ghijkl", 4, 5, 6, 7)
    assert abi.FlowKey.unpack(flow.pack()) == flow
    assert abi.FlowValue.unpack(record.pack()) == record
    assert flow.pack()[12:16] == (40_000).to_bytes(2, "big") + (53).to_bytes(2, "big")


def size_of(types: dict[int, dict[str, Any]], type_id: int) -> int:
    entry = types[type_id]
    if entry["kind"] == "ARRAY":
        return int(entry["nr_elems"]) * size_of(types, entry["type_id"])
    return int(entry["size"]) if "size" in entry else size_of(types, entry["type_id"])
