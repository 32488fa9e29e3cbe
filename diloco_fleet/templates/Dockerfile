# The image of the learners: docker build --tag $name:dev .
#
# `make images` builds the base in $clone. For NVIDIA GPUs from Turing to Blackwell, run
# TORCH_INDEX=https://download.pytorch.org/whl/cu130 make images
FROM decoupled-diloco/learner:dev

# Libraries that the script needs besides PyTorch:
# USER root
# RUN pip --python /opt/diloco/bin/python install transformers datasets
# USER 10001

# A container cannot write here. Save files in os.environ.get("DILOCO_RUN_DIR", ".").
WORKDIR /app
# It copies only what .dockerignore lets in.
COPY --chown=10001:10001 . .
