"""Translates NetworkPolicies into nftables rules, as a cluster's network plug-in does."""

from collections.abc import Iterator

from tests.deploy.k8s.cluster import Object

_DIRECTIONS = {"ingress": ("daddr", "saddr", "from"), "egress": ("saddr", "daddr", "to")}


def matches(selector: Object, resource: Object) -> bool:
    """Whether a label selector selects a resource."""
    labels = resource["metadata"].get("labels", {})

    def holds(term: Object) -> bool:
        key = term["key"]
        is_there = labels.get(key) in term["values"] if "values" in term else key in labels
        return is_there == (term["operator"] in {"In", "Exists"})

    has_labels = selector.get("matchLabels", {}).items() <= labels.items()
    return has_labels and all(map(holds, selector.get("matchExpressions", [])))


def rules_for(
    policies: list[Object], pods: list[Object], namespaces: list[Object], *, cut_connections: bool
) -> str:
    """Returns a script that replaces a node's rules.

    Args:
        policies: those of all namespaces.
        pods: those that have an address.
        namespaces: all of them.
        cut_connections: whether a policy also stops connections that were open before it.
    """
    lines = ["table ip policies", "delete table ip policies", "table ip policies {"]
    for direction, (own, other, key) in _DIRECTIONS.items():
        lines += [f"chain pod_{direction} {{", "type filter hook forward priority 0"]
        known = "ct direction reply" if cut_connections else "ct state established,related"
        lines.append(f"{known} accept")
        isolated = []
        for policy in policies:
            spec, home = policy["spec"], policy["metadata"]["namespace"]
            if direction.title() not in spec["policyTypes"]:
                continue
            for selected in _addresses(own, [spec], home, pods, namespaces):
                isolated.append(f"{selected} drop")
                lines += [
                    f"{selected} {peer} {port} accept"
                    for rule in spec.get(direction, [])
                    for peer in _addresses(other, rule.get(key, []), home, pods, namespaces)
                    for port in [*map(_port, rule.get("ports", []))] or [""]
                ]
        lines += [*isolated, "}"]
    return "\n".join([*lines, "}\n"])


def _addresses(
    field: str, peers: list[Object], home: str, pods: list[Object], namespaces: list[Object]
) -> Iterator[str]:
    """Yields a match for each peer that has addresses. An empty list matches everything."""
    if not peers:
        yield ""
    for peer in peers:
        if block := peer.get("ipBlock"):
            exceptions = "".join(f" ip {field} != {x}" for x in block.get("except", []))
            yield f"ip {field} {block['cidr']}{exceptions}"
            continue
        where = peer.get(
            "namespaceSelector", {"matchLabels": {"kubernetes.io/metadata.name": home}}
        )
        names = {x["metadata"]["name"] for x in namespaces if matches(where, x)}
        found = {
            pod["status"]["podIP"]
            for pod in pods
            if pod["metadata"]["namespace"] in names and matches(peer.get("podSelector", {}), pod)
        }
        if found:
            yield f"ip {field} {{ {', '.join(sorted(found))} }}"


def _port(port: Object) -> str:
    end = f"-{port['endPort']}" if "endPort" in port else ""
    return f"{port['protocol'].lower()} dport {int(port['port'])}{end}"
