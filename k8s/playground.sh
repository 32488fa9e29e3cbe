#!/usr/bin/env bash
# Runs your script on two kind clusters, a hub and a datacenter with two learners, joined by mutual TLS.
#
#   playground.sh        in a folder that `diloco init` has set up; again, it upgrades the fleet
#   playground.sh down   deletes both clusters, and the run with them
#
# It builds ./Dockerfile, installs the chart with ./values.yaml, and keeps its certificates in ./playground.
set -euo pipefail

HERE=$(dirname "$0")
HUB=diloco-hub
DATACENTER=diloco-dc-a
LEARNERS=2
PATIENCE_S=${PATIENCE_S:-300}

fail() {
    echo "error: $2" >&2
    exit "$1"
}

step() { echo "[$SECONDS s] $*"; }

# Only this part knows kind.

create_cluster() { # NAME SERVICE_SUBNET
    grep -qx "$1" <<<"$(kind get clusters 2>/dev/null)" || kind create cluster --name "$1" --config - <<EOF
{kind: Cluster, apiVersion: kind.x-k8s.io/v1alpha4, networking: {serviceSubnet: $2}}
EOF
}

load_image() { kind load docker-image --name "$1" "$image"; }

# kind has no load balancers. Its nodes share a network, so a route makes a Service reachable.
route_to_hub() { docker exec "$DATACENTER-control-plane" ip route replace "$1" via "$2"; }

delete_clusters() { kind delete clusters "$HUB" "$DATACENTER"; }

# The rest is as on any two clusters.

kubectl_in() { kubectl --context "kind-$1" --namespace diloco "${@:2}"; }

give_certificates() { # CLUSTER [flags of `diloco certs secrets`]
    kubectl_in "$1" create namespace diloco --dry-run=client --output yaml | kubectl_in "$1" apply --filename -
    diloco certs secrets --dir playground/certs "${@:2}" | kubectl_in "$1" apply --server-side --filename -
}

# Of the chart's notes, only the warnings apply here.
install_chart() { # CLUSTER [flags of helm]
    helm upgrade --install run "$HERE/chart" --kube-context "kind-$1" --namespace diloco \
        --values "$HERE/playground.yaml" --values values.yaml \
        --set "image=$image,imagePullPolicy=IfNotPresent,learner.gpus=0,tls.mode=secrets,hub.serviceType=ClusterIP" \
        --set "learners=$LEARNERS,datacenters.dc-a=$LEARNERS,run.num_learners=$LEARNERS" "${@:2}" |
        sed -n '/^WARNING/,/^$/p'
}

wait_for_learners() {
    local deadline=$((SECONDS + PATIENCE_S)) selector=--selector=app.kubernetes.io/component=learner
    local ready="jsonpath={.items[?(@.spec.containers[0].image=='$image')].status.containerStatuses[0].ready}"
    until (($(kubectl_in "$DATACENTER" get pods "$selector" --output "$ready" | grep -o true | wc -l) >= LEARNERS)); do
        if ((SECONDS >= deadline)); then
            kubectl_in "$HUB" get pods >&2
            kubectl_in "$DATACENTER" get pods >&2
            kubectl_in "$DATACENTER" logs "$selector" --prefix --tail 20 >&2 || true
            fail 75 "the learners are not training after $PATIENCE_S s. Mend what the lines above show, and run this again"
        fi
        sleep 2
    done
}

up() {
    local file cluster service address addresses=() node operator=$PWD/playground/certs/operator/operator
    for file in Dockerfile values.yaml; do
        [[ -f $file ]] || fail 64 "there is no $file here; run \`diloco init train.py\` first"
    done
    mkdir -p playground

    step "building the image"
    # The tag follows from the content, so that a changed script replaces the learners.
    image=$(docker build --quiet .) || fail 64 "the build failed. If its base is missing, run: make -C $HERE/.. images"
    docker tag "$image" "diloco-playground:${image:7:12}"
    image=diloco-playground:${image:7:12}

    step "starting two clusters"
    create_cluster "$HUB" 10.97.0.0/16
    create_cluster "$DATACENTER" 10.96.0.0/16
    for cluster in "$HUB" "$DATACENTER"; do load_image "$cluster"; done

    step "issuing certificates"
    diloco certs fleet --dir playground/certs --synchronizer synchronizer-0 --synchronizer synchronizer-1 \
        --learners "dc-a=$LEARNERS" >/dev/null
    give_certificates "$HUB" >/dev/null
    give_certificates "$DATACENTER" --learners dc-a >/dev/null
    printf 'export DILOCO_TLS_%s=%q\n' CERT "$operator/tls.crt" KEY "$operator/tls.key" CA "$operator/ca.crt" \
        >playground/operator.sh

    step "installing the hub and the datacenter"
    install_chart "$HUB" --set role=hub
    node=$(kubectl_in "$HUB" get nodes --output 'jsonpath={.items[0].status.addresses[?(@.type=="InternalIP")].address}')
    for service in synchronizer-0 synchronizer-1; do
        address=$(kubectl_in "$HUB" get service "$service" --output 'jsonpath={.spec.clusterIP}')
        route_to_hub "$address" "$node"
        addresses+=("$address")
    done
    install_chart "$DATACENTER" --set "role=datacenter,datacenter=dc-a,hub.addresses={${addresses[0]},${addresses[1]}}"
    wait_for_learners

    step "the learners are training. Now try:"
    cat <<EOF
. playground/operator.sh
diloco status --context kind-$HUB
diloco chaos run leader-kill learner-kill --short --injector kubernetes --context kind-$HUB --context kind-$DATACENTER
EOF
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
