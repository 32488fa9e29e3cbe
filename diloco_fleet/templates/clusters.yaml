# Where `diloco up` installs the run. `kubectl config get-contexts` lists your contexts.
chart: $yaml_chart
# For all clusters. Later files win, so add one from `diloco plan --values` last.
values: [values.yaml]

# The synchronizers and Redis, and without datacenters the learners too.
hub: {context: $hub}

# Clusters with learners, as in `dc-a: {context: east}`. Like the hub, each may have a `namespace`,
# and a list of further `values` files.
datacenters:$datacenters
