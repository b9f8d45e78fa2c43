# One run on Kubernetes, as a JobSet (jobset.sigs.k8s.io): a syncer, and four learners of two nodes
# with eight GPUs each. README.md beside this file has the commands that belong to it.
#
# Each Job restarts its own pods, so nobody else notices. A Job that fails ends the whole JobSet.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: dd
spec:
  network: {enableDNSHostnames: true, subdomain: dd}  # the syncer is always at dd-syncer-0-0.dd
  successPolicy: {operator: All, targetReplicatedJobs: [syncer]}  # the run ends with its syncer
  replicatedJobs:
    - name: syncer
      replicas: 1
      template:
        spec:
          parallelism: 1
          completions: 1
          completionMode: Indexed
          backoffLimit: 100
          podFailurePolicy:
            rules:
              - action: Ignore  # an eviction is no failure
                onPodConditions: [{type: DisruptionTarget, status: "True"}]
              - action: FailJob  # a wrong setting (2), or `dd-lightning stop` (130)
                onExitCodes: {operator: In, values: [2, 130]}
          template:
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 120  # for the last checkpoint and its copy
              securityContext: {runAsUser: 1000, fsGroup: 1000}
              containers:
                - name: syncer
                  image: dd-lightning:cpu
                  command: [bash, -c]
                  args:  # --mirror is for the day on which the volume is lost
                    - |
                      install -m 600 /keys/syncer.key /tmp/syncer.key
                      exec dd-lightning syncer --listen tcp://0.0.0.0:29400 --run-dir /run/dd \
                        --auto-resume --mirror s3://my-bucket/run --metrics 0.0.0.0:9400 \
                        --key /tmp/syncer.key --allow /keys/allowed.yaml \
                        learners=4 max_steps=100000 timeouts.rejoin=3600 timeouts.finish=3600
                  envFrom: [{secretRef: {name: dd-bucket, optional: true}}]  # its credentials
                  ports:
                    - {containerPort: 29400}
                    - {containerPort: 29401}
                    - {containerPort: 9400, name: metrics}
                  startupProbe: {httpGet: {path: /healthz, port: metrics}, failureThreshold: 30}
                  livenessProbe: {httpGet: {path: /healthz, port: metrics}, timeoutSeconds: 10}
                  resources: {requests: {cpu: "4", memory: 32Gi}}
                  volumeMounts:
                    - {name: run, mountPath: /run/dd}
                    - {name: keys, mountPath: /keys, readOnly: true}
              volumes:
                - {name: run, persistentVolumeClaim: {claimName: dd-syncer}}
                - {name: keys, secret: {secretName: dd-syncer}}
    - name: learner
      replicas: 4  # learners: each is one Job, with a pod for each of its nodes
      template:
        spec:
          parallelism: 2
          completions: 2
          completionMode: Indexed
          backoffLimit: 1000000  # one that keeps failing must not end the others
          template:
            spec:
              restartPolicy: OnFailure
              terminationGracePeriodSeconds: 120  # for its checkpoint
              securityContext: {runAsUser: 1000, fsGroup: 1000}
              containers:
                - name: learner
                  image: my-project  # FROM dd-lightning, with train.py in /app
                  env:
                    - {name: DD_SYNCER, value: "tcp://dd-syncer-0-0.dd:29400"}
                    - {name: DD_RETURNS, value: "true"}  # whoever is evicted is started again
                    - {name: DD_KEY, value: /tmp/learner.key}
                    - name: DD_LEARNER
                      valueFrom: {fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/job-index']"}}
                  command: [bash, -c]
                  args:
                    - |
                      install -m 600 /keys/learner-$DD_LEARNER.key $DD_KEY
                      exec torchrun --nnodes 2 --nproc-per-node 8 --node-rank $JOB_COMPLETION_INDEX \
                        --master-addr dd-learner-$DD_LEARNER-0.dd --master-port 29500 \
                        train.py --checkpoints /checkpoints/$DD_LEARNER
                  resources: {limits: {nvidia.com/gpu: 8}}
                  volumeMounts:
                    - {name: checkpoints, mountPath: /checkpoints}
                    - {name: keys, mountPath: /keys, readOnly: true}
                    - {name: shm, mountPath: /dev/shm}  # for NCCL and DataLoader workers
              volumes:
                - {name: checkpoints, persistentVolumeClaim: {claimName: dd-learners}}
                - {name: keys, secret: {secretName: dd-learners}}
                - {name: shm, emptyDir: {medium: Memory, sizeLimit: 32Gi}}
