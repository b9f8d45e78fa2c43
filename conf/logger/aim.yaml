# The whole run in one Aim run, written by the syncer's process; `dd-lightning dashboard` shows it.
# `repo` is a folder on this machine's own disk; `experiment` null: the launched experiment's name.
aim: {repo: ., experiment: null}
