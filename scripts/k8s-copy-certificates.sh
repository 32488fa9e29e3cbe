#!/usr/bin/env bash
# Brings the certificates of a datacenter's learners and relays from the hub, where they are issued and renewed,
# to the cluster where they are used. Both take new ones without a restart; run it again before they run out.
#
#   k8s-copy-certificates.sh HUB-CONTEXT DATACENTER-CONTEXT DATACENTER [NAMESPACE]
#
# Contexts are those of kubectl; the namespace is diloco in both where it is not given.
set -euo pipefail

if [[ $# -lt 3 || $# -gt 4 ]]; then
    echo "usage: $0 HUB-CONTEXT DATACENTER-CONTEXT DATACENTER [NAMESPACE]" >&2
    exit 64
fi
hub=$1 there=$2 datacenter=$3 namespace=${4:-diloco}
prefix=$datacenter-

names=$(kubectl --context "$hub" --namespace "$namespace" get secrets --output name |
    sed -En "s,^secret/(${prefix}learner-tls-[0-9]+|relay-${prefix}tls)$,\1,p")
if [[ -z $names ]]; then
    echo "error: the hub has no Secret ${prefix}learner-tls-INDEX in namespace $namespace: is $datacenter in" \
        "the hub's value datacenters, and are the Certificates ready?" >&2
    exit 1
fi
# Create the namespace only if it is missing. Applying it would remove its labels.
kubectl --context "$there" get namespace "$namespace" >/dev/null 2>&1 ||
    kubectl --context "$there" create namespace "$namespace" >/dev/null
for original in $names; do
    name=${original/#${prefix}learner-tls-/learner-tls-}
    # Copy only the data. The Secret's metadata is of no use in the other cluster.
    files=$(kubectl --context "$hub" --namespace "$namespace" get secret "$original" --output \
        'go-template={{range $key, $value := .data}}{{printf "  %s: %s\n" $key $value}}{{end}}')
    printf 'apiVersion: v1\nkind: Secret\ntype: kubernetes.io/tls\nmetadata:\n  name: %s\ndata:\n%s\n' \
        "$name" "$files" |
        kubectl --context "$there" --namespace "$namespace" apply --server-side --force-conflicts --filename - >/dev/null
    echo "$datacenter: $name"
done
