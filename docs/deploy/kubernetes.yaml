# One run on Kubernetes, as a JobSet (jobset.sigs.k8s.io): a syncer, and four learners of two nodes
# with eight GPUs each. README.md beside this file has the commands that belong to it.
#
# Each Job restarts its own pods, so nobody else notices. A Job that fails ends the whole JobSet.
# It succeeds when all Jobs have, so learners can save their model after the syncer has ended.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: dd
spec:
  network: {enableDNSHostnames: true, subdomain: dd}  # the syncer is always at dd-syncer-0-0.dd
  replicatedJobs:
    - name: syncer
      replicas: 1
      template:
        spec:
          parallelism: 1
          completions: 1
          completionMode: Indexed
          backoffLimit: 100
          podFailurePolicy:  # no FailJob, which would also delete the learners that train on
            rules:
              - action: Ignore  # an eviction is no failure
                onPodConditions: [{type: DisruptionTarget, status: "True"}]
          template:
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 120  # for the last checkpoint and its copy
              securityContext: {runAsUser: 1000, fsGroup: 1000}
              containers:
                - name: syncer
                  image: dd-lightning:cpu
                  command: [bash, -c]
                  args:
                    - |
                      [ -e /run/dd/tape.jsonl ] && resume=launcher.resume=last
                      # A restored copy takes the run over. A folder that was left behind must not.
                      mkdir -p /run/dd; id=$(stat -c '%i %W' /run/dd)
                      if [ -n "$resume" ] && grep -sqvx "$id" /run/dd/.folder-id; then
                        resume+=" launcher.recovery_key=/run/dd/keys/recovery.key"
                      fi
                      echo "$id" > /run/dd/.folder-id
                      chmod -f 600 /run/dd/keys/*.key /run/dd/sites/*  # fsGroup has opened them
                      set -m; trap 'kill $!' TERM
                      dd-lightning run --sites site-0,site-1,site-2,site-3 --folder /run/dd $resume \
                        launcher.listen=tcp://0.0.0.0:29400 launcher.address=tcp://dd-syncer-0-0.dd:29400 \
                        launcher.mirror=s3://my-bucket/run launcher.metrics=0.0.0.0:9400 \
                        train.py --checkpoints /checkpoints &
                      wait $!; wait $!; code=$?  # SIGTERM ends the first wait
                      [ $code = 130 ] || exit $code  # `dd-lightning stop` is no failure
                  env:
                    - {name: DD_RETURNS, value: "true"}  # whoever is evicted is started again
                    - name: DD_CORES  # the syncer merges on the cores that it has asked for
                      valueFrom: {resourceFieldRef: {resource: requests.cpu}}
                  envFrom: [{secretRef: {name: dd-bucket, optional: true}}]  # its credentials
                  ports:
                    - {containerPort: 29400}
                    - {containerPort: 9400, name: metrics}
                  startupProbe:  # six hours: a resumed run may first fetch its checkpoint from the mirror
                    {httpGet: {path: /healthz, port: metrics}, failureThreshold: 2160}
                  livenessProbe:  # ten minutes: the report is made after the syncer has ended
                    {httpGet: {path: /healthz, port: metrics}, timeoutSeconds: 10, failureThreshold: 60}
                  resources: {requests: {cpu: "7", memory: 24Gi}}  # for a billion parameters
                  volumeMounts:
                    - {name: run, mountPath: /run/dd, subPath: run}
              volumes:
                - {name: run, persistentVolumeClaim: {claimName: dd-syncer}}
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
              # InfiniBand and RoCE need locked memory, and IPC_LOCK works only for root. If your
              # nodes' containerd has LimitMEMLOCK=infinity, take user 1000 and leave IPC_LOCK out.
              securityContext: {runAsUser: 0, fsGroup: 1000}
              containers:
                - name: learner
                  image: my-project  # FROM dd-lightning, with train.py in /app
                  securityContext: {capabilities: {add: [IPC_LOCK]}}
                  env:
                    - {name: DD_RETURNS, value: "true"}
                    - name: INDEX
                      valueFrom: {fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/job-index']"}}
                  command: [bash, -c]
                  args:
                    - |
                      install -m 600 /secret/site /tmp/my.site
                      exec torchrun --nnodes 2 --nproc-per-node 8 --node-rank $JOB_COMPLETION_INDEX \
                        --master-addr dd-learner-$INDEX-0.dd --master-port 29500 --shutdown-timeout 110 \
                        --no-python dd-lightning join /tmp/my.site --folder /checkpoints
                  resources:  # rdma/ib stands for the name that your cluster gives its RDMA devices
                    {requests: {cpu: "32", memory: 256Gi}, limits: {nvidia.com/gpu: 8, rdma/ib: 1}}
                  volumeMounts:  # each sees only its own folder and key
                    - {name: checkpoints, mountPath: /checkpoints, subPathExpr: site-$(INDEX)}
                    - {name: sites, mountPath: /secret/site, subPathExpr: site-$(INDEX).site}
                    - {name: shm, mountPath: /dev/shm}  # for NCCL and DataLoader workers
              volumes:
                - {name: checkpoints, persistentVolumeClaim: {claimName: dd-learners}}
                - {name: sites, secret: {secretName: dd-sites}}
                - {name: shm, emptyDir: {medium: Memory, sizeLimit: 32Gi}}
