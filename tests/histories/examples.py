"""Small timelines for the tests of the model and the judge."""

from dataclasses import replace

from tests.histories.model.timeline import Timeline

DENY_INGRESS = {"podSelector": {}, "policyTypes": ["Ingress"]}
CLUSTER_IP = "10.96.0.20"


class Example(Timeline):
    """It begins with Vpc red, whose `client` has 10.80.0.10, and whose `server` 10.80.0.11 and a Service."""

    def __init__(self):
        super().__init__()
        self.add_vpc("red", "10.80.0.0/24")
        self.client = self.add_pod("red", "10.80.0.10", app="client")
        self.server = self.add_pod("red", "10.80.0.11")
        self.put("Service", "red/web", {"vpc": "red", "app": "web", "clusterIP": CLUSTER_IP})
        self.mark_settled()

    def add_vpc(self, name, cidr):
        self.put("Vpc", name, {"service": {"internal": True}})
        self.put("Subnet", name, {"vpc": name, "cidr": cidr})

    def add_pod(self, subnet, address, app="web"):
        pod = self.create_pod(f"{subnet}/{app}", subnet, "one", app)
        self.put_pod(replace(pod, address=address))
        return pod.life

    def change_pod(self, life, **changes):
        self.put_pod(replace(self.pods[life], **changes))

    def set_route(self, vpc, cidr, kind, target):
        self.put(
            "RouteTable", vpc, {"vpc": vpc, "routes": [{"dst": cidr, "via": {"type": kind, kind: target}}]}
        )
