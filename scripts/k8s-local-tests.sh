#!/usr/bin/env bash
# Runs tests/deploy/clusters, whose tests start real Kubernetes clusters on this machine.
#
#   k8s-local-tests.sh [arguments for pytest]
#
#   K8S_BUILD      0: keep the images of the previous run, although the source has changed
#
# It needs root, cgroup v1, gcc and the git history. Missing programs come from Debian, and from conda-forge
# into .make/k8s. The clusters run in their own network, mount and process namespaces, so they cannot reach
# another machine and end with this script. Their logs stay in .make/k8s/runs until the next run.
set -euo pipefail
cd "$(dirname "$0")/.."

PYTHON=${PYTHON:-$PWD/.venv/bin/python}
state=$PWD/.make/k8s
PATH=$state/programs/bin:$PATH:/usr/sbin
export K8S_CGROUP=diloco-test-$$

step() { echo "cluster tests: $* ($SECONDS s)"; }

unavailable() {
    echo "error: clusters on this machine need $1; or use your own: make test-k8s KUBECONFIG=FILE IMAGE=NAME:TAG" >&2
    exit 69
}

remove() {
    local code=$?
    trap - EXIT
    trap '' INT TERM
    [[ -z ${tests:-} ]] || kill -KILL "$tests" 2>/dev/null || true
    # A cgroup is busy until the kernel has ended its processes.
    for _ in $(seq 100); do
        compgen -G "/sys/fs/cgroup/*/$K8S_CGROUP" >/dev/null || break
        find /sys/fs/cgroup/*/"$K8S_CGROUP" -depth -type d -delete 2>/dev/null || sleep 0.2
    done
    [[ $answered == yes ]] || scripts/container-engine.sh down || code=1
    step "exit code $code"
    exit "$code"
}

[[ $(id -u) == 0 ]] || unavailable root
[[ -d /sys/fs/cgroup/cpuset ]] || unavailable "cgroup v1"
mkdir -p "$state"
if [[ ! -x $state/programs/bin/kubelet ]]; then
    command -v micromamba >/dev/null || unavailable micromamba
    step "installing Kubernetes"
    micromamba create --quiet --yes --prefix "$state/programs" --override-channels --channel conda-forge \
        kubernetes-{server,node,client}=1.34 etcd coredns kubernetes-helm seaweedfs
fi
if [[ ! -x /usr/lib/cni/ptp ]] || ! hash nft conntrack ip iptables openssl 2>/dev/null; then
    packages=(containernetworking-plugins nftables conntrack iproute2 iptables openssl)
    { apt-get update -qq && DEBIAN_FRONTEND=noninteractive RUNLEVEL=1 \
        apt-get install -y -qq --no-install-recommends "${packages[@]}"; } >/dev/null ||
        unavailable "Debian's ${packages[*]}"
fi

answered=yes
docker info >/dev/null 2>&1 || answered=no
trap remove EXIT
trap 'exit 130' INT TERM
if [[ ${K8S_BUILD:-1} != 0 || ! -f $state/images/index.json ]]; then
    scripts/container-engine.sh up clusters
    step "building images"
    "$PYTHON" -m tests.support.clusters.images
fi

step "running tests"
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY IMAGE REDIS_IMAGE TEST_NAMESPACE
# Run in the background, so that a signal to this script is handled at once. The shell reaps orphans.
PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 unshare --net --pid --fork --kill-child --mount-proc bash -c '"$@"; exit' _ \
    "$PYTHON" -m pytest -p timeout -p asyncio -q --timeout 3600 --basetemp "$state/runs" tests/deploy/clusters "$@" &
tests=$!
wait "$tests"
tests=
