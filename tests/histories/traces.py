"""Checks that `juneau trace` says what packets do."""

from juneau.node.observe import client
from tests.histories.model.config import Grade
from tests.histories.model.paths import paths


def trace_difference(cluster, config, flow):
    """Return what is wrong with the trace of a new flow of a Pod in a Subnet, or None."""
    grades = {path.grade for path in paths(config, flow.probe)} or {Grade.NEVER}
    if grades not in ({Grade.NEVER}, {Grade.MUST}):  # it depends on the backend, or is left open
        return None

    sender, address, port, protocol = flow.probe
    pod = config.get("Pod", sender)
    query = {"source": pod.name, "target": f"{address}:{port}/{protocol}"}
    trace = client.get(cluster.control(pod.node), "trace", query, timeout_s=60)
    if trace["egress_address"] and not config.get("Holder", trace["egress_address"]):
        return None  # it sees what BPF decides, but not what the network does afterwards

    passes = trace["result"] == "passes" and not trace["cause"]
    if passes == bool(flow.reply_tick):
        return None
    return f"trace says {trace['result']} ({trace['cause'] or trace['path']})"
