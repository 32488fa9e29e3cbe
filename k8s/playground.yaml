# Defaults of playground.sh, with which one small machine carries both clusters. Your values.yaml overrides them.
learner:
  resources: &small
    requests: {cpu: 100m, memory: 256Mi}
  # The least seconds per step. A toy model would otherwise take every core.
  env: [{name: DILOCO_PACE, value: "0.2"}]
synchronizer: {resources: *small}
evaluator: {resources: *small}
