#!/usr/bin/env bash
# `make demo` runs this script while the lab of this folder is up. It checks the answers to curl and dig in both Pods.
set -euo pipefail

# `lab exec` passes on this environment, and a Pod cannot reach the machine's proxy.
export no_proxy='*'

checks=0

fail() {
	echo "demo: FAILED: $1" >&2
	echo "demo: output: ${2:-none}" >&2
	exit 1
}

in_pod() { juneau lab exec "$@"; }

# expect WHAT PATTERN POD CMD…: run CMD in POD, fail unless its output matches PATTERN, print the matching line
expect() {
	local what=$1 pattern=$2 pod=$3 output
	shift 3
	output=$(in_pod "$pod" -- "$@" 2>&1) || fail "$what: exit status $?" "$output"
	grep -qE -- "$pattern" <<<"$output" || fail "$what: no /$pattern/" "$output"
	printf '%-5s $ %s\n      %s\n' "$pod" "$*" "$(grep -m1 -E -- "$pattern" <<<"$output")"
	checks=$((checks + 1))
}

for pod in blue green; do
	other=$([ "$pod" = blue ] && echo green || echo blue)
	expect "address of $pod" '10\.80\.0\.10/' "$pod" ip -brief -4 address show eth0
	expect "the handler knows $pod" "\\b$pod\\b" "$pod" curl -sS --max-time 30 http://10.80.0.3:8080/
	expect "$pod resolves its own Service" '^10\.(9[6-9]|1[01][0-9])\.' "$pod" \
		dig +short +time=30 @10.80.0.2 "web-$pod.default.svc.cluster.local"
	expect "$pod does not see $other's Service" 'status: NXDOMAIN' "$pod" \
		dig +noall +comments +time=30 @10.80.0.2 "web-$other.default.svc.cluster.local"
	expect "$pod resolves over TCP" 'status: NOERROR' "$pod" \
		dig +tcp +noall +comments +time=30 @10.80.0.2 "web-$pod.default.svc.cluster.local"
done

echo "demo: $checks checks passed: the same addresses in two VPCs, and each Pod got the answers for its own VPC"
