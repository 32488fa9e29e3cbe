"""Values of the Helm chart for the deployments that several tests render."""

COMMAND = {"command": ["python", "train.py"]}
CERT_MANAGER = {"tls": {"mode": "cert-manager"}}
PLAINTEXT = {"tls": {"mode": "none"}}
WITHOUT_CARETAKER = PLAINTEXT | {"caretaker": {"enabled": False}}
HOSTS = ["synchronizer-0.hub.example.com", "synchronizer-1.hub.example.com"]
CLUSTERS = {"datacenters": {"dc-a": 2, "dc-b": 2}, "hub": {"addresses": HOSTS}, **CERT_MANAGER}
JOINED = {"datacenters": {"dc-a": 2, "dc-b": 2}, "hub": {"addresses": HOSTS}}
CODES = {"hub": {"addresses": HOSTS, "code": "a.learners", "relayCode": "a.relay"}}
HUB, DATACENTER = {"role": "hub"}, {"role": "datacenter", "datacenter": "dc-a"}

ISLANDS = {"command": ["torchrun", "train.py"], "learner": {"pods": 3, "gpus": 8, "queue": "gpus"}}
MONITORING = {"monitoring": {"enabled": True}}
SENTINEL = {"redis": {"sentinel": True}}
EXTERNAL = {"url": "rediss://me@redis.example.com:6380", "ports": [6380]}
CASES = {
    "shipped trainer": {},
    "command": COMMAND,
    "plaintext": COMMAND | WITHOUT_CARETAKER,
    "islands": ISLANDS | CERT_MANAGER | MONITORING,
    "three nodes": COMMAND | SENTINEL | CERT_MANAGER | {"priorityClasses": True},
    "shards": {"synchronizer": {"shards": 9}, "evaluator": {"enabled": False}, **SENTINEL},
    "external Redis": {"redis": {"external": EXTERNAL}, "networkPolicy": {"allowHttps": True}},
    "hub": COMMAND | CLUSTERS | HUB | MONITORING,
    "datacenter": COMMAND | CLUSTERS | DATACENTER | MONITORING,
    "hub with an authority": COMMAND | JOINED | HUB,
    "joined datacenter": ISLANDS | JOINED | CODES | DATACENTER | {"relay": {"enabled": True}},
}
"""Releases that together have every kind of workload."""
