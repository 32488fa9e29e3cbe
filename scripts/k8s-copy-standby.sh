#!/usr/bin/env bash
# Brings what a synchronizer in another datacenter needs from the hub to its cluster: its certificates, the chart's
# own authority, and the secrets that all synchronizers share. It takes a new certificate without a restart. Unless
# tls.mode is auto, run this again before that runs out.
#
#   k8s-copy-standby.sh HUB-CONTEXT DATACENTER-CONTEXT [NAMESPACE]
#
# Contexts are those of kubectl; the namespace is diloco in both where it is not given.
set -euo pipefail

if [[ $# -lt 2 || $# -gt 3 ]]; then
    echo "usage: $0 HUB-CONTEXT DATACENTER-CONTEXT [NAMESPACE]" >&2
    exit 64
fi
hub=$1 there=$2 namespace=${3:-diloco}

# Create the namespace only if it is missing. Applying it would remove its labels.
kubectl --context "$there" get namespace "$namespace" >/dev/null 2>&1 ||
    kubectl --context "$there" create namespace "$namespace" >/dev/null
names=(synchronizer synchronizer-2-tls)
hub_has() {
    [[ $(kubectl --context "$hub" --namespace "$namespace" get secret "$1" --ignore-not-found --output name) == "secret/$1" ]]
}
if hub_has synchronizer-2-shard-tls; then names+=(synchronizer-2-shard-tls); fi
# The operator needs a certificate most when the hub is lost. Beside the authority's key, it grants nothing more.
if hub_has authority; then names+=(authority operator-tls); fi
for name in "${names[@]}"; do
    # Copy only the data. The Secret's metadata is of no use in the other cluster.
    if ! files=$(kubectl --context "$hub" --namespace "$namespace" get secret "$name" --output \
        'go-template={{range $key, $value := .data}}{{printf "  %s: %s\n" $key $value}}{{end}}'); then
        echo "error: the hub has no Secret $name in namespace $namespace: does its release set" \
            "standby.datacenter, and is the certificate of synchronizer-2 issued?" >&2
        exit 1
    fi
    printf 'apiVersion: v1\nkind: Secret\nmetadata:\n  name: %s\ndata:\n%s\n' "$name" "$files" |
        kubectl --context "$there" --namespace "$namespace" apply --server-side --force-conflicts --filename - >/dev/null
    echo "$name"
done
