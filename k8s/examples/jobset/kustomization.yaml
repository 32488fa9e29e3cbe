# Wraps each learner's Job in a JobSet of its own, because a failed Job would end all others of its set.
# The JobSet needs no failure policy: the Job already replaces pods, and fails only when that cannot help.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  # A JobSet renames its Job and gives the pods its own subdomain, so torchrun needs another address.
  - target: &learners {kind: Job, labelSelector: app.kubernetes.io/component=learner}
    patch: |-
      apiVersion: batch/v1
      kind: Job
      metadata: {name: any}
      spec:
        template:
          spec:
            containers:
              - name: learner
                env:
                  - name: JOBSET
                    valueFrom:
                      fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-name']"}
                  - {name: PET_MASTER_ADDR, value: $(JOBSET)-learner-0-0.$(JOBSET)}
  - target: *learners
    options: {allowKindChange: true}
    patch: |-
      - {op: move, from: /spec, path: /job}
      - op: add
        path: /spec
        value:
          network: {enableDNSHostnames: true, publishNotReadyAddresses: true}
          replicatedJobs: [{name: learner, replicas: 1, template: {}}]
      - {op: move, from: /job, path: /spec/replicatedJobs/0/template/spec}
      - {op: replace, path: /apiVersion, value: jobset.x-k8s.io/v1alpha2}
      - {op: replace, path: /kind, value: JobSet}
