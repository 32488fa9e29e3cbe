# The run on Kubernetes. run.toml explains its settings, and the chart's values.yaml all the others.
# `diloco up` installs it in the clusters of clusters.yaml. For one cluster, so does:
#
#   helm install run $chart --namespace diloco --create-namespace --values values.yaml

# Push the image to a registry that your clusters can reach, and name it here.
image: $image
command: $pod_command
# In each datacenter, if there are any.
learners: $per_cluster

run:
  ${hash_if_no_budget}total_tokens: "$total_tokens"
  # The first round waits for so many learners. Keep this value when you add more.
  num_learners: $num_learners

learner:
  # Per pod; 0 processes means one per GPU. Several processes or pods need torchrun in the command.
  processes: $processes
  gpus: 0

# With a location that all pods share, snapshots outlive the hub and hold the optimizers' state.
# snapshots: {location: s3://bucket/snapshots}
# networkPolicy: {allowHttps: true}

# Only for several clusters without `diloco up`; see the chart's README.md.
# datacenters: {dc-a: 1, dc-b: 1}
# hub: {addresses: [192.0.2.10, 192.0.2.11]}   # the hub's two load balancers
