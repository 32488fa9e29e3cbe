# Images of Decoupled DiLoCo: --target synchronizer (without torch), learner (every role and command)
# or link (tc, for compose/chaos.yaml). compose/README.md says how they are used.
#
#   TORCH_INDEX   package index of torch's build; the CPU one by default, another one for CUDA:
#                 docker build --target learner --build-arg TORCH_INDEX=https://download.pytorch.org/whl/cu130 .
#                 cu130 serves GPUs from Turing to Blackwell, with driver 580 or later; cu126 lacks Blackwell
#   COMPILER      yes adds the compiler and headers that torch.compile needs; auto does for a GPU build
#   BASE          a Debian with Python 3.14 or later, by tag or digest
#   VERSION, REVISION   for the labels
#
# A torch wheel in wheels/ is taken instead of the index's; it enters no layer.
ARG BASE=python:3.14-slim-bookworm
ARG COMPILER=auto
ARG VERSION=0.9.0
ARG REVISION=unknown

# The pinned dependencies of both images, so this layer changes only with the lock file. The
# synchronizer needs tokenizers for `diloco prepare`, which its pod runs first.
FROM ${BASE} AS dependencies
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore
WORKDIR /build
COPY pyproject.toml requirements.lock ./
COPY scripts/image_requirements.py scripts/
# pip compiles the bytecode now: on a read-only root, every start would do it again.
# The tests of Numba and SciPy take 50 MB.
RUN --mount=type=cache,target=/root/.cache/pip \
    set -eu; \
    python -m venv --without-pip /opt/diloco; \
    python scripts/image_requirements.py synchronizer > requirements.txt; \
    pip --python /opt/diloco/bin/python install --quiet --constraint requirements.lock \
        --requirement requirements.txt; \
    find /opt/diloco/lib/*/site-packages/numba /opt/diloco/lib/*/site-packages/scipy \
        -name tests -prune -exec rm -r {} +

FROM ${BASE} AS wheel
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore
WORKDIR /build
COPY requirements.lock ./
RUN --mount=type=cache,target=/root/.cache/pip \
    pip install --quiet --constraint requirements.lock setuptools
COPY pyproject.toml setup.py README.md LICENSE ./
COPY protos protos
COPY decoupled_diloco decoupled_diloco
COPY synchronizer_server synchronizer_server
COPY learner_client learner_client
COPY diloco_fleet diloco_fleet
RUN pip wheel --quiet --no-deps --no-build-isolation --wheel-dir /dist .

# The layers that both images share.
FROM ${BASE} AS runtime
# The user is numeric so that orchestrators can verify that it is not root. The folders are mount
# points, and a new volume inherits their owner. Their parent is open to all, because a platform such
# as OpenShift chooses another user.
RUN groupadd --gid 10001 diloco \
 && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /tmp --shell /usr/sbin/nologin diloco \
 && install --directory --owner 10001 --group 10001 --mode 0755 /var/lib/diloco \
 && install --directory --owner 10001 --group 10001 --mode 0750 \
        /var/lib/diloco/run /var/lib/diloco/store /var/lib/diloco/key /var/lib/diloco/self \
        /var/lib/diloco/certs /var/lib/diloco/certs/authority /var/lib/diloco/certs/synchronizer \
        /var/lib/diloco/certs/learner /var/lib/diloco/certs/viewer /var/lib/diloco/certs/operator \
        /var/lib/diloco/certs/redis /var/lib/diloco/certs/relay
COPY --from=dependencies /opt/diloco /opt/diloco
ENV PATH=/opt/diloco/bin:/usr/local/bin:/usr/bin:/bin \
    HOME=/tmp \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1
LABEL org.opencontainers.image.description="Pre-training that never stops" \
      org.opencontainers.image.licenses="Apache-2.0"
WORKDIR /var/lib/diloco
STOPSIGNAL SIGTERM

# Only for simulating slow links. It runs in another container's network, as root with only
# NET_ADMIN.
FROM ${BASE} AS link
RUN apt-get update \
 && apt-get install --yes --no-install-recommends iproute2 \
 && rm -rf /var/lib/apt/lists/*

FROM runtime AS synchronizer
# Without the compiled kernels, every start on a read-only root would compile them again.
RUN --mount=type=bind,from=wheel,source=/dist,target=/dist \
    pip --python /opt/diloco/bin/python install --quiet --no-deps --no-index --no-cache-dir /dist/*.whl \
 && python -c 'from decoupled_diloco.kernels.machine_code import fill_cache; fill_cache()'
USER 10001:10001
ARG VERSION
ARG REVISION
LABEL org.opencontainers.image.title="Decoupled DiLoCo synchronizer" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
EXPOSE 50051 8080
HEALTHCHECK --interval=10s --timeout=10s --start-period=60s --retries=3 \
    CMD ["diloco-health", "serving", "127.0.0.1:50051"]
ENTRYPOINT ["diloco-synchronizer"]
CMD ["serve", "--store", "/var/lib/diloco/store"]

FROM runtime AS learner
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
ARG COMPILER
# Below the project's own layer, so that a change of the source does not ship torch again. A GPU build
# has 5 GB, so it is installed in place, and not copied from another stage. The parts of torch that
# serve only extension builds and its own tests are left out. Its headers stay if there will be a compiler.
RUN --mount=type=bind,from=dependencies,source=/build,target=/build,rw \
    --mount=type=bind,source=wheels,target=/wheels \
    --mount=type=cache,target=/root/.cache/pip \
    set -eu; \
    export HOME=/root PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore; \
    cd /build; \
    python scripts/image_requirements.py learner > requirements.txt; \
    index="--extra-index-url ${TORCH_INDEX}"; \
    if ls /wheels/torch-*.whl >/dev/null 2>&1; then index=""; fi; \
    pip --python /opt/diloco/bin/python install --quiet --constraint requirements.lock \
        --requirement requirements.txt --find-links /wheels ${index}; \
    torch=$(python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/torch; \
    case "${COMPILER}" in \
        yes) ;; \
        no) rm -rf "${torch}/include" ;; \
        auto) [ -e "${torch}/lib/libtorch_cuda.so" ] || [ -e "${torch}/lib/libtorch_hip.so" ] || rm -rf "${torch}/include" ;; \
        *) echo "COMPILER is '${COMPILER}'; one of auto, yes, no" >&2; exit 1 ;; \
    esac; \
    rm -rf "${torch}/share" "${torch}/test"; \
    find "${torch}/bin" -mindepth 1 ! -name torch_shm_manager -delete
# NCCL loads libibverbs and the card's provider for RDMA, and silently uses TCP without them.
# torch.compile builds Triton's launchers in C and its CPU kernels in C++, both against Python.h.
RUN set -eu; \
    packages="libibverbs1 ibverbs-providers"; \
    if [ -d "$(python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/torch/include" ]; then \
        include=$(python -c 'import sysconfig; print(sysconfig.get_path("include"))'); \
        packages="${packages} g++"; \
        if [ ! -f "${include}/Python.h" ]; then packages="${packages} lib${include##*/}-dev"; fi; \
    fi; \
    apt-get update; \
    apt-get install --yes --no-install-recommends ${packages}; \
    rm -rf /var/lib/apt/lists/*
# Compose hands these to Redis. A mount from a private clone would be unreadable for its user.
COPY --chmod=0755 compose/redis /opt/diloco/redis
# GKE mounts the driver under /usr/local/nvidia, and leaves it to the image to look there.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64 \
    PATH=${PATH}:/usr/local/nvidia/bin \
    NVIDIA_DRIVER_CAPABILITIES=compute,utility
RUN --mount=type=bind,from=wheel,source=/dist,target=/dist \
    --mount=type=bind,from=synchronizer,source=/opt/diloco,target=/compiled \
    pip --python /opt/diloco/bin/python install --quiet --no-deps --no-index --no-cache-dir /dist/*.whl \
 && cd /compiled \
 && cp --parents lib/*/site-packages/decoupled_diloco/kernels/__pycache__/loops-*.bin /opt/diloco
USER 10001:10001
ARG VERSION
ARG REVISION
LABEL org.opencontainers.image.title="Decoupled DiLoCo learner" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
EXPOSE 8080
HEALTHCHECK --interval=20s --timeout=10s --start-period=120s --retries=3 \
    CMD ["diloco-health", "writing", "/var/lib/diloco/run", \
         "--name-file", "/var/lib/diloco/self/learner-id", "--max-age", "60", "--stepped"]
ENTRYPOINT ["diloco-learner"]
CMD ["train", "--run-dir", "/var/lib/diloco/run", \
     "--learner-id-file", "/var/lib/diloco/self/learner-id"]
