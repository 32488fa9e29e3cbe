#!/usr/bin/env bash
# Runs the tests of the Redis client against Valkey, those of a gRPC proxy against nginx, and those of
# object storage against SeaweedFS.
#
#   service-tests.sh [arguments for pytest]
#
# Programs come from PATH. Missing ones are installed from conda-forge into .make/services, if micromamba
# is available.
set -euo pipefail
cd "$(dirname "$0")/.."

PYTHON=${PYTHON:-$PWD/.venv/bin/python}
folder=$PWD/.make/services
PATH=$PATH:/usr/sbin:$folder/programs/bin

if ! command -v valkey-server >/dev/null || ! command -v nginx >/dev/null ||
    ! command -v weed >/dev/null; then
    if ! command -v micromamba >/dev/null; then
        echo "error: these tests need valkey-server, nginx and weed; install them, or micromamba" >&2
        exit 69
    fi
    micromamba create --quiet --yes --prefix "$folder/programs" --override-channels \
        --channel conda-forge valkey-server nginx seaweedfs
fi

# The tests start the first redis-server on PATH.
mkdir -p "$folder/valkey"
ln -sf "$(command -v valkey-server)" "$folder/valkey/redis-server"
PATH=$folder/valkey:$PATH
redis-server --version
nginx -v

PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 OMP_NUM_THREADS=1 "$PYTHON" -m pytest -p timeout -p asyncio \
    -p hypothesispytest -q tests/synchronizer/membership tests/learner/transport/test_nginx.py \
    tests/learner/transport/test_http_proxy.py \
    tests/extras/test_extras_s3.py tests/extras/test_extras_kept_state.py "$@"
