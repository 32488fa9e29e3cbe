- op: add
  path: /spec/replicatedJobs/0/template/spec/template/spec/containers/0/env/-
  value: {name: DILOCO_COMMAND, valueFrom: {configMapKeyRef: {name: run, key: DILOCO_COMMAND}}}
- op: add
  path: /spec/replicatedJobs/0/template/spec/template/spec/containers/0/env/-
  value: {name: USER, value: diloco}
- op: add
  path: /spec/replicatedJobs/0/template/spec/template/spec/containers/0/env/-
  value: {name: HOME, value: /var/lib/diloco/run}
- op: add
  path: /spec/replicatedJobs/0/template/spec/template/spec/containers/0/env/-
  value: {name: DILOCO_CHECKPOINTS, value: ""}
- op: add
  path: /spec/replicatedJobs/0/template/spec/template/spec/containers/0/volumeMounts/-
  value: {name: shm, mountPath: /dev/shm}
- op: add
  path: /spec/replicatedJobs/0/template/spec/template/spec/volumes/-
  value: {name: shm, emptyDir: {medium: Memory, sizeLimit: 1Gi}}
