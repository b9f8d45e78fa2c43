# In a checkout of this repository: docker build -t dd-lightning -f docs/deploy/Dockerfile .
# For the syncer, which needs no GPU, a smaller one: add --build-arg TORCH_INDEX=URL, with the
# --index-url that pytorch.org shows for "CPU".
FROM python:3.14-slim

# Triton, which torch uses on a GPU, needs a C compiler. NCCL needs the verbs library and its
# providers for InfiniBand and RoCE, and silently takes TCP without them.
RUN apt-get update && apt-get install -y --no-install-recommends g++ libibverbs1 ibverbs-providers \
    && rm -rf /var/lib/apt/lists/*

# GKE mounts the node's driver under /usr/local/nvidia, and leaves it to the image to look there.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64:/usr/local/nvidia/lib \
    PATH=${PATH}:/usr/local/nvidia/bin \
    NVIDIA_DRIVER_CAPABILITIES=compute,utility

ARG TORCH_INDEX=""
RUN pip install --no-cache-dir ${TORCH_INDEX:+--index-url "${TORCH_INDEX}"} \
    torch==2.14.1 torchvision==0.29.1

WORKDIR /opt/dd-lightning
COPY pyproject.toml README.md LICENSE ./
COPY dd_lightning dd_lightning
COPY tasks tasks
COPY conf conf
# s3fs is for --mirror s3://...; /app is the user's home, for lightning_logs and caches
RUN pip install --no-cache-dir ".[kit,text,hf,metrics]" s3fs \
    && useradd --uid 1000 --create-home --home-dir /app dd

# The learners' image adds your project: FROM dd-lightning, then COPY --chown=1000 . /app
# Put **/*.key and **/*.site into its .dockerignore: they are private keys.
WORKDIR /app
USER 1000
CMD ["dd-lightning", "doctor"]
