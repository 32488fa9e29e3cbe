# The run on Kubernetes. run.toml explains its settings, and the chart's values.yaml all the others.
#
#   helm install run $chart --namespace diloco --create-namespace --values values.yaml

# Push the image to a registry that your clusters can reach, and name it here.
image: $name:dev
command: $pod_command
learners: 2
# Lets killed pods return at once. Remove this line if you may not create a Role in the namespace.
caretaker: {enabled: true}

run:
  ${hash_if_no_budget}total_tokens: "$total_tokens"
  # The first round waits for so many learners. Keep this value when you add more.
  num_learners: 2

learner:
  # Per pod; 0 processes means one per GPU. Several processes or pods need torchrun in the command.
  processes: $processes
  gpus: 0

# With a location that all pods share, snapshots outlive the hub and hold the optimizers' state.
# snapshots: {location: s3://bucket/snapshots}
# networkPolicy: {allowHttps: true}

# For several clusters, install this file in each; see "A hub and datacenters" in docs/helm.md.
# datacenters: {dc-a: 1, dc-b: 1}
# tls: {mode: secrets}
# hub: {addresses: [192.0.2.10, 192.0.2.11]}   # the hub's two load balancers
