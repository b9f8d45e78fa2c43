# In a checkout of this repository: docker build -t dd-lightning -f docs/deploy/Dockerfile .
# For the syncer, which needs no GPU, a smaller one: add --build-arg TORCH_INDEX=URL, with the
# --index-url that pytorch.org shows for "CPU".
FROM python:3.12-slim

ARG TORCH_INDEX=""
RUN pip install --no-cache-dir ${TORCH_INDEX:+--index-url "${TORCH_INDEX}"} torch torchvision

WORKDIR /opt/dd-lightning
COPY . .
# s3fs is for --mirror s3://...; /app is the user's home, for lightning_logs and caches
RUN pip install --no-cache-dir ".[kit,metrics]" s3fs \
    && useradd --uid 1000 --create-home --home-dir /app dd

# The learners' image adds your project: FROM dd-lightning, then COPY --chown=1000 . /app
WORKDIR /app
USER 1000
CMD ["dd-lightning", "doctor"]
