#!/usr/bin/env bash
# The cluster tests: applies the rendered chart in a namespace of its own, or in TEST_NAMESPACE, and runs tests/deploy/k8s.
# What it made is removed at the end, also after a failure or Ctrl-C.
#
#   KUBECONFIG=FILE k8s-tests.sh [arguments for pytest]
#
# Without KUBECONFIG, k8s-local-tests.sh starts clusters on this machine instead.
#
#   IMAGE         image of all roles, known to every node [decoupled-diloco/learner:dev]
#   REDIS_IMAGE   image of Redis [redis:7-bookworm]
#   TEST_NAMESPACE  an existing namespace, for users who cannot create one; leftovers of a killed run are removed
#   K8S_STORAGE   0: claims are not served here; where it is not given, that is seen by the storage classes
#   K8S_PATIENCE  seconds to wait for whatever should happen [600]
#   K8S_ROUNDS    pods that are deleted one after the other [6]
#
# Only creating the namespace needs cluster-wide rights. The drain test is skipped without the right to drain nodes.
set -euo pipefail

if [[ -z ${KUBECONFIG:-} ]]; then
    exec "$(dirname "$0")/k8s-local-tests.sh" "$@"
fi
# Resolve paths against the caller's directory. The value is a list, like PATH.
files= found=
IFS=: read -r -a given <<<"$KUBECONFIG"
for file in "${given[@]}"; do
    file=${file/#\~\//$HOME/}
    [[ -z $file || $file == /* ]] || file=$PWD/$file
    files+=${files:+:}$file
    [[ ! -f $file ]] || found=1
done
if [[ -z $found ]]; then
    echo "error: there is no file $KUBECONFIG" >&2
    exit 64
fi
export KUBECONFIG=$files
cd "$(dirname "$0")/.."
export IMAGE=${IMAGE:-decoupled-diloco/learner:dev}
export REDIS_IMAGE=${REDIS_IMAGE:-redis:7-bookworm}
PYTHON=${PYTHON:-$PWD/.venv/bin/python}
# A pid alone could collide with a run on another machine or in another container.
export K8S_NAMESPACE=${TEST_NAMESPACE:-diloco-test-$(date +%Y%m%d-%H%M%S)-$$-$RANDOM}
OURS=app.kubernetes.io/part-of=decoupled-diloco
TEST=decoupled-diloco/test

step() { echo "cluster tests: $* ($SECONDS s)"; }

# Everything that these tests create in an existing namespace, including volume claims.
clear_namespace() {
    kubectl --namespace "$K8S_NAMESPACE" delete --selector "$TEST" --cascade=foreground --timeout=600s \
        deployments,statefulsets,jobs,pods,services,configmaps,secrets,serviceaccounts,roles,rolebindings,poddisruptionbudgets,networkpolicies >/dev/null &&
        kubectl --namespace "$K8S_NAMESPACE" delete --selector "$TEST" --timeout=600s persistentvolumeclaims >/dev/null
}

remove() {
    local code=$?
    trap - EXIT
    trap '' INT TERM
    if [[ -n ${tests:-} ]]; then # the tests uncordon the nodes that they cordoned
        kill "$tests" 2>/dev/null || true
        wait "$tests" || true
    fi
    [[ -n ${removing:-} ]] || exit "$code"
    if [[ $code != 0 ]]; then
        kubectl --namespace "$K8S_NAMESPACE" get pods,jobs,pvc,pdb --output wide || true
        kubectl --namespace "$K8S_NAMESPACE" get events --sort-by=.lastTimestamp | tail -n 40 || true
        # A pod that has not started has no logs, but the others do.
        kubectl --namespace "$K8S_NAMESPACE" logs --prefix --tail 40 --all-containers --ignore-errors \
            --selector "$OURS" || true
    fi
    if [[ $removing == namespace ]]; then
        step "removing namespace $K8S_NAMESPACE"
        # Jobs first. A namespace waits for its pods before it deletes Jobs, and the Job of learners holds each pod
        # until it has made the next, which a namespace that is being deleted refuses: they would wait for ever.
        kubectl --namespace "$K8S_NAMESPACE" delete jobs --all --timeout=600s >/dev/null || code=1
        kubectl delete namespace "$K8S_NAMESPACE" --ignore-not-found --timeout=600s >/dev/null || code=1
    else
        step "removing what was made in namespace $K8S_NAMESPACE"
        clear_namespace || code=1
    fi
    step "exit code $code"
    exit "$code"
}

for program in kubectl helm; do
    command -v $program >/dev/null || { echo "error: $program is missing" >&2; exit 1; }
done
# Without input: it would ask for a name where the file has none.
version=$(kubectl --request-timeout=20s get --raw /version </dev/null) || {
    echo "error: the cluster of $KUBECONFIG does not answer" >&2
    exit 1
}
minor=$(sed -n 's/.*"minor": *"\([0-9]*\).*/\1/p' <<<"$version")
if [[ -n $minor && $minor -lt 29 ]]; then
    echo "error: the cluster of $KUBECONFIG runs Kubernetes 1.$minor; 1.29 is the first that will do" >&2
    exit 1
fi
trap remove EXIT
trap 'exit 130' INT TERM
if [[ -n ${TEST_NAMESPACE:-} ]]; then
    fleet=$(kubectl --namespace "$K8S_NAMESPACE" get statefulsets,jobs,persistentvolumeclaims \
        --selector "$OURS,!$TEST" --output name)
    if [[ -n $fleet ]]; then
        echo "error: a fleet that is not of these tests is in namespace $K8S_NAMESPACE:" $fleet >&2
        exit 64
    fi
    removing=parts
    clear_namespace
else
    removing=namespace
    kubectl create namespace "$K8S_NAMESPACE" >/dev/null || {
        removing= # it is not ours
        echo "error: namespace $K8S_NAMESPACE cannot be made; TEST_NAMESPACE=NAME takes one that is there" >&2
        exit 1
    }
    kubectl label namespace "$K8S_NAMESPACE" pod-security.kubernetes.io/enforce=restricted >/dev/null
fi
step "running tests in namespace $K8S_NAMESPACE"
# Run in the background, so that a signal to this script is handled at once.
PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 "$PYTHON" -m pytest -p timeout -p asyncio -q --timeout 7200 tests/deploy/k8s "$@" &
tests=$!
wait "$tests"
tests=
step "passed"
