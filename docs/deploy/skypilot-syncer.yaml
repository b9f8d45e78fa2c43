# The syncer of a run over several regions, on a machine that is not preempted. It writes to its
# own disk, and copies to a bucket. The keys are made there, in ~/run.
name: dd-syncer
resources:
  infra: aws/eu-west-1
  cpus: 9+  # these three are for a billion parameters; `dd-lightning estimate` gives yours
  memory: 32+
  disk_size: 256  # GB: the checkpoints, and 100 for the system and the records
  ports: [29400]
file_mounts:
  ~/wheels: ./wheels  # from `pip wheel`, see README.md
setup: |  # the machine's own Python may be older than 3.11
  pip install uv && uv venv --python 3.12 ~/venv && source ~/venv/bin/activate
  uv pip install "$(echo ~/wheels/dd_lightning-*.whl)[kit]" s3fs
run: |
  source ~/venv/bin/activate
  while :; do
    [ -e ~/run/tape.jsonl ] && resume=launcher.resume=last
    dd-lightning run --sites us,eu --folder ~/run $resume \
      launcher.listen=tcp://0.0.0.0:29400 launcher.mirror=s3://my-bucket/run \
      train.py --checkpoints /checkpoints
    code=$?
    case $code in 0|2|130) exit $code;; esac  # finished, a wrong setting, `dd-lightning stop`
    sleep 5
  done
