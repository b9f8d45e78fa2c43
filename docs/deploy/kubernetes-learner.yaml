# One learner on one node, for a run whose syncer is elsewhere. It only dials out.
# README.md beside this file has the commands that belong to it.
apiVersion: batch/v1
kind: Job
metadata:
  name: dd-learner
spec:
  backoffLimit: 20
  podFailurePolicy:
    rules:
      - action: Ignore  # an eviction is no failure
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
      - action: Ignore
        onExitCodes: {operator: In, values: [75]}
      - action: FailJob  # a wrong setting or key (2), or it has left the run (130)
        onExitCodes: {operator: In, values: [2, 130]}
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 120  # for its checkpoint
      securityContext: {runAsUser: 1000, fsGroup: 1000}
      containers:
        - name: learner
          image: my-project  # FROM dd-lightning, with train.py in /app
          env: [{name: DD_RETURNS, value: "true"}]  # add DD_PROXY if the cluster needs one
          command: [bash, -c]
          args:
            - |
              install -m 600 /secret/site /tmp/my.site
              exec dd-lightning join /tmp/my.site --once --folder /checkpoints
          resources: {requests: {cpu: "32", memory: 256Gi}, limits: {nvidia.com/gpu: 8}}
          volumeMounts:
            - {name: checkpoints, mountPath: /checkpoints}
            - {name: site, mountPath: /secret, readOnly: true}
            - {name: shm, mountPath: /dev/shm}  # for NCCL and DataLoader workers
      volumes:
        - {name: checkpoints, persistentVolumeClaim: {claimName: dd-learner}}
        - {name: site, secret: {secretName: dd-site}}
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 32Gi}}
