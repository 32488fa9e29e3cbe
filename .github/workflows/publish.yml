# Publishes the images and the chart of a tag vX.Y.Z to the repository's container registry:
#
#   REPOSITORY/synchronizer:X.Y.Z
#   REPOSITORY/learner:X.Y.Z, and learner:X.Y.Z-cu130 for NVIDIA GPUs from Turing to Blackwell
#   REPOSITORY/charts/decoupled-diloco, version X.Y.Z
name: Publish

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      version: ${{ steps.names.outputs.version }}
      registry: ${{ steps.names.outputs.registry }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag names this commit's version
        id: names
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)
          if [[ $GITHUB_REF_NAME != "v$version" ]]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but pyproject.toml has version $version. Tag this commit v$version."
            exit 1
          fi
          echo "version=$version" >>"$GITHUB_OUTPUT"
          # The name of an image must be in lower case.
          echo "registry=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_OUTPUT"

  ci:
    needs: release
    uses: ./.github/workflows/ci.yml

  images:
    name: images (${{ matrix.torch }})
    needs: [release, ci]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
      packages: write
    strategy:
      matrix:
        include:
          - { torch: cpu, suffix: "", images: synchronizer learner }
          - { torch: cu130, suffix: -cu130, images: learner }
    env:
      REGISTRY: ${{ needs.release.outputs.registry }}
      TAG: ${{ needs.release.outputs.version }}${{ matrix.suffix }}
      IMAGES: ${{ matrix.images }}
      TORCH_INDEX: https://download.pytorch.org/whl/${{ matrix.torch }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Make room for CUDA's libraries
        if: matrix.torch != 'cpu'
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup
      - run: scripts/build-images.sh "$TAG"
      - name: Check that the learner has the intended build of torch
        run: |
          docker run --rm --entrypoint python "decoupled-diloco/learner:$TAG" -c 'import torch; print(torch.__version__)' |
            grep --fixed-strings "+${TORCH_INDEX##*/}"
      - name: Push
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          for image in $IMAGES; do
            docker tag "decoupled-diloco/$image:$TAG" "$REGISTRY/$image:$TAG"
            docker push "$REGISTRY/$image:$TAG"
          done

  # Last, so that a published chart always has its images.
  chart:
    needs: [release, images]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: read
      packages: write
    env:
      REGISTRY: ${{ needs.release.outputs.registry }}
      VERSION: ${{ needs.release.outputs.version }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: helm package k8s/chart
      - name: Push
        env:
          TOKEN: ${{ github.token }}
        run: |
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm push "decoupled-diloco-$VERSION.tgz" "oci://$REGISTRY/charts"
