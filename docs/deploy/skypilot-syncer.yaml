# The syncer of a run over several regions, on a machine that is not preempted. It writes to its
# own disk, and copies to a bucket: launched again on another machine, it goes on from there.
name: dd-syncer
resources:
  infra: aws/eu-west-1
  cpus: 8+
  memory: 32+
  ports: [29400, 29401]
file_mounts:
  ~/wheels: ./wheels  # from `pip wheel`, see README.md
secrets: {SYNCER_KEY: null, ALLOWED: null}
setup: |  # the machine's own Python may be older than 3.11
  pip install uv && uv venv --python 3.12 ~/venv && source ~/venv/bin/activate
  uv pip install ~/wheels/dd_lightning-*.whl s3fs
run: |
  source ~/venv/bin/activate; umask 077
  mkdir -p ~/keys; echo "$SYNCER_KEY" > ~/keys/syncer.key; echo "$ALLOWED" > ~/keys/allowed.yaml
  while :; do
    dd-lightning syncer --listen tcp://0.0.0.0:29400 --run-dir ~/run \
      --auto-resume --mirror s3://my-bucket/run \
      --key ~/keys/syncer.key --allow ~/keys/allowed.yaml \
      learners=2 max_steps=100000 timeouts.rejoin=3600 timeouts.finish=3600
    code=$?
    case $code in 0|2|130) exit $code;; esac  # finished, a wrong setting, `dd-lightning stop`
    sleep 5
  done
