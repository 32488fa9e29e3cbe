#!/usr/bin/env bash
# The container tests: builds the images, starts a fleet with compose, and runs tests/deploy/containers on it.
# Everything that it made is removed at the end, also after a failure or Ctrl-C.
#
#   container-tests.sh [--short] [arguments for pytest]
#   container-tests.sh --build-only
#
# --short runs only the tests marked `integration`: the fleet starts, trains and survives a failover.
# --build-only runs no tests. It fills the engine's build cache for a later run.
#
# Starts a container engine where none answers (container-engine.sh), and ends that one again. If none
# can be started, the tests are skipped, which the last line says. In CI they fail, unless CI_LACKS names docker.
set -euo pipefail
cd "$(dirname "$0")/.."

PYTHON=${PYTHON:-$PWD/.venv/bin/python}
export IMAGE_TAG=test-$$
export COMPOSE_PROJECT_NAME=diloco-test-$$
export COMPOSE_FILE=compose/compose.yaml
overlays=compose/observability.yaml:compose/chaos.yaml:compose/small-disks.yaml
overlays+=:compose/shards.yaml:compose/three-nodes.yaml
label=com.docker.compose.project=$COMPOSE_PROJECT_NAME

extra_images=(prometheus)
if [[ ${1:-} == --short ]]; then
    set -- -m integration "${@:2}"
    extra_images=()
elif [[ ${1:-} == --build-only ]]; then
    extra_images=()
fi

step() { echo "container tests: $* ($SECONDS s)"; }

remains() {
    docker ps --all --quiet --filter "label=$label"
    docker volume ls --quiet --filter "label=$label"
    # By name: those that faults make carry no label.
    docker network ls --quiet --filter "name=$COMPOSE_PROJECT_NAME"
    docker images --quiet "decoupled-diloco/*:$IMAGE_TAG"
}

remove() {
    local code=$?
    trap - EXIT
    trap '' INT TERM
    export COMPOSE_FILE=$COMPOSE_FILE:$overlays COMPOSE_PROFILES=tools,relay-a,relay-b
    [[ -z ${tests:-} ]] || kill "$tests" 2>/dev/null || true
    if [[ $code != 0 ]]; then
        docker compose ps --all || true
        docker compose logs --tail 40 || true
    fi
    step "removing everything"
    docker compose down --volumes --remove-orphans --timeout 20 >/dev/null 2>&1 || true
    docker network ls --quiet --filter "name=$COMPOSE_PROJECT_NAME" |
        xargs --no-run-if-empty docker network rm >/dev/null || true
    docker images --format '{{.Repository}}:{{.Tag}}' "decoupled-diloco/*:$IMAGE_TAG" |
        xargs --no-run-if-empty docker rmi >/dev/null || true
    if [[ -n $(remains) ]]; then
        echo "container tests: something is left of $COMPOSE_PROJECT_NAME: $(remains)" >&2
        code=1
    fi
    [[ $answered == yes ]] || scripts/container-engine.sh down || code=1
    step "exit code $code"
    exit "$code"
}

answered=yes
docker info >/dev/null 2>&1 || answered=no
engine=0
scripts/container-engine.sh up "${extra_images[@]}" || engine=$?
if [[ $engine == 69 && ${CI:-} == true && " ${CI_LACKS:-} " != *" docker "* ]]; then
    echo "error: CI needs a container engine. If this machine cannot have one, add docker to CI_LACKS." >&2
    exit 69
elif [[ $engine == 69 ]]; then
    echo "container tests: SKIPPED, no container engine can be started here (see above)"
    exit 0
elif [[ $engine != 0 ]]; then
    exit "$engine"
fi
trap remove EXIT
trap 'exit 130' INT TERM

step "building images"
scripts/build-images.sh "$IMAGE_TAG"
[[ ${1:-} != --build-only ]] || exit 0
step "running tests"
# Run in the background, so that a signal to this script is handled at once.
PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 CONTAINER_TESTS=1 "$PYTHON" -m pytest -p timeout -p asyncio -q \
    tests/deploy/containers "$@" &
tests=$!
wait "$tests"
tests=
step "passed"
