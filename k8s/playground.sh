#!/usr/bin/env bash
# Runs your script on two kind clusters, a hub and a datacenter with two learners, joined by mutual TLS.
#
#   playground.sh        in a folder that `diloco init` has set up; again, it upgrades the fleet
#   playground.sh down   deletes both clusters, and the run with them
#
# It builds ./Dockerfile, describes the clusters in ./playground, and runs `diloco up` with ./values.yaml.
set -euo pipefail

HERE=$(cd "$(dirname "$0")" && pwd)
HUB=diloco-hub
DATACENTER=diloco-dc-a
HUB_SERVICES=10.97.0.0/16

fail() {
    echo "error: $2" >&2
    exit "$1"
}

step() { echo "[$SECONDS s] $*"; }

create_cluster() { # NAME SERVICE_SUBNET
    grep -qx "$1" <<<"$(kind get clusters 2>/dev/null)" || kind create cluster --name "$1" --config - <<EOF
{kind: Cluster, apiVersion: kind.x-k8s.io/v1alpha4, networking: {serviceSubnet: $2}}
EOF
}

# kind has no load balancers. Its nodes share a network, so a route makes the hub's Services reachable.
route_to_hub() {
    local node
    node=$(kubectl --context "kind-$HUB" get nodes \
        --output 'jsonpath={.items[0].status.addresses[?(@.type=="InternalIP")].address}')
    docker exec "$DATACENTER-control-plane" ip route replace "$HUB_SERVICES" via "$node"
}

delete_clusters() { kind delete clusters "$HUB" "$DATACENTER"; }

write_project() { # IMAGE
    local here=${HERE//\'/\'\'} # YAML doubles a quote.
    mkdir -p playground
    cat >playground/clusters.yaml <<EOF
chart: '$here/chart'
values: ['$here/playground.yaml', ../values.yaml, kind.yaml]
hub: {context: kind-$HUB}
datacenters: {dc-a: {context: kind-$DATACENTER}}
EOF
    cat >playground/kind.yaml <<EOF
image: $1
imagePullPolicy: IfNotPresent
learners: 2
datacenters: {dc-a: 2}
run: {num_learners: 2}
learner: {gpus: 0}
hub: {serviceType: ClusterIP}
EOF
    # The tutorial of release 0.8.0 loads this file.
    echo "# The commands find the operator's certificate by --context." >playground/operator.sh
}

up() {
    local file cluster image
    for file in Dockerfile values.yaml; do
        [[ -f $file ]] || fail 64 "there is no $file here; run \`diloco init train.py\` first"
    done

    step "building the image"
    # The tag follows from the content, so that a changed script replaces the learners.
    image=$(docker build --quiet .) || fail 64 "the build failed. If its base is missing, run: make -C $HERE/.. images"
    docker tag "$image" "diloco-playground:${image:7:12}"
    image=diloco-playground:${image:7:12}

    step "starting two clusters"
    create_cluster "$HUB" "$HUB_SERVICES"
    create_cluster "$DATACENTER" 10.96.0.0/16
    for cluster in "$HUB" "$DATACENTER"; do kind load docker-image --name "$cluster" "$image"; done
    route_to_hub

    step "running diloco up --file playground/clusters.yaml"
    write_project "$image"
    diloco up --file playground/clusters.yaml
}

case "$*" in
"") action=up programs=(docker kind kubectl helm diloco) ;;
down) action=delete_clusters programs=(kind) ;;
*) fail 64 "usage: $0 [down]" ;;
esac
for program in "${programs[@]}"; do
    command -v "$program" >/dev/null || fail 69 "the playground needs $program; install it, or put it on the PATH"
done
"$action"
