# The syncer of a run over several regions, on a machine that is not preempted. It writes to its
# own disk, and copies to a bucket. The keys are made there, in ~/run.
name: dd-syncer
resources:
  infra: aws/eu-west-1
  cpus: 7+  # these three are for a billion parameters; `dd-lightning estimate` gives yours
  memory: 24+
  disk_size: 256  # GB: the checkpoints, and 100 for the system and the records
  ports: [29400]
file_mounts:
  ~/wheels: ./wheels  # from `pip wheel`, see README.md
setup: |  # the machine's own Python may be older than 3.12
  set -e
  pip install uv
  uv venv --clear --python 3.14 ~/venv  # every `sky launch` runs this again
  source ~/venv/bin/activate
  uv pip install "$(ls -t ~/wheels/dd_lightning-*.whl | head -n 1)[kit]" s3fs
run: |
  source ~/venv/bin/activate
  while :; do
    [ -e ~/run/tape.jsonl ] && resume=launcher.resume=last
    # A restored copy takes the run over. A folder that was left behind must not.
    mkdir -p ~/run; id=$(stat -c '%i %W' ~/run)
    if [ -n "$resume" ] && grep -sqvx "$id" ~/run/.folder-id; then
      resume+=" launcher.recovery_key=$HOME/run/keys/recovery.key"
    fi
    echo "$id" > ~/run/.folder-id
    dd-lightning run --sites us,eu --folder ~/run $resume \
      launcher.listen=tcp://0.0.0.0:29400 launcher.mirror=s3://my-bucket/run \
      train.py --checkpoints /checkpoints
    code=$?
    case $code in 0|2|130) exit $code;; esac  # finished, a wrong setting, `dd-lightning stop`
    sleep 5
  done
