# Prometheus' alert rules for a syncer that has --metrics: name this file under `rule_files`.
# The scrape job must be called dd-lightning. Raise the times if a validation takes longer.
groups:
  - name: dd-lightning
    rules:
      - alert: DDSyncerDown
        expr: up{job="dd-lightning"} == 0 or absent(up{job="dd-lightning"})  # a pod that is gone
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The syncer {{ $labels.instance }} does not answer"
          description: "Unless the run is over, its learners train apart. Start it with --resume."
      - alert: DDNoMerge
        expr: dd_last_merge_age_seconds > 600
        labels: {severity: critical}
        annotations:
          summary: "Nothing was merged for {{ $value | humanizeDuration }}"
          description: "`dd-lightning status` shows who is there, and names the cause."
      - alert: DDLearnerLost
        expr: dd_learner_state{state="lost"} == 1 and on (instance, learner) dd_learner_silent_seconds < 86400 unless on (instance, learner) dd_learner_absent{state="revoked"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Learner {{ $labels.learner }} is lost"
          description: "The others go on. See its log, and its job. This alert ends after a day."
      - alert: DDMostTokensAbsent
        expr: dd_absent_tokens_ratio > 0.55
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Learners with {{ $value | humanizePercentage }} of the tokens are absent"
          description: "`dd-lightning status` says who and why. Revoke the key of one that is gone."
      - alert: DDLearnerStalled
        expr: dd_learner_stalled == 1 and on (instance, learner) dd_learner_state{state="training"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Learner {{ $labels.learner }} trains without being merged"
          description: "`dd-lightning status` names the cause."
      - alert: DDLearnerFaulty
        expr: dd_learner_kept_out == 1 or delta(dd_learner_faults[30m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The guard has refused learner {{ $labels.learner }}"
          description: "It reloads, or is kept out. Check its learning rate, data and hardware."
      - alert: DDLearnerLossHigh
        expr: dd_learner_loss_high == 1 unless on (instance) dd_ruined == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The loss of learner {{ $labels.learner }} stays far above its past"
          description: "Its work is still merged. Check its data."
      - alert: DDRunRuined
        expr: dd_ruined == 1
        labels: {severity: critical}
        annotations:
          summary: "The loss of every learner stays far above its past"
          description: "`dd-lightning status` names the step for `dd-lightning rollback`."
      # Without merges no checkpoint is written, and that has an alert of its own.
      - alert: DDCheckpointOld
        expr: dd_checkpoint_age_seconds - dd_last_merge_age_seconds > dd_checkpoint_interval_seconds + 1800
        labels: {severity: critical}
        annotations:
          summary: "The last {{ $value | humanizeDuration }} of merges are in no checkpoint"
          description: "The syncer's disk is full, gone or slow: see the syncer's log."
      - alert: DDMirrorOld
        expr: dd_mirror_age_seconds - dd_checkpoint_age_seconds > dd_checkpoint_interval_seconds + 1800
        labels: {severity: warning}
        annotations:
          summary: "The mirror is {{ $value | humanizeDuration }} behind the newest checkpoint"
          description: "The store is away or refuses: see the syncer's log."
      # Under `apply: overwrite` about overlap / sync_every of all tokens is lost by design.
      - alert: DDWorkLost
        expr: |
          sum by (instance) (delta(dd_learner_tokens{fate="lost"}[30m]))
            / sum by (instance) (delta(dd_learner_tokens{fate=~"lost|merged"}[30m])) > 0.3
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the tokens trained are lost"
          description: "`dd-lightning report RUN` shows whose, and why."
