{{- /* Rules that span several values. values.schema.json checks each value by itself. */}}
{{- $v := .Values }}
{{- if not $v.image }}
{{- fail "image is required: an image that has this package and your script, as in --set image=registry.example.com/train:1" }}
{{- end }}
{{- if and $v.command $v.trainer }}
{{- fail "trainer configures the shipped trainer, which command replaces; remove one of them" }}
{{- end }}
{{- if and (not $v.command) (gt (max $v.learner.pods ($v.learner.processes | default $v.learner.gpus)) 1) }}
{{- fail "the shipped trainer is one process on one GPU; for several GPUs or pods, give a command such as [torchrun, train.py]" }}
{{- end }}
{{- if and (kindIs "slice" $v.command) (eq (len $v.command) 1) (contains " " (first $v.command)) }}
{{- fail "command is a list of one word with a space in it; separate the words with commas, as in [python, train.py]" }}
{{- end }}
{{- if and $v.evaluator.uploadTo $v.networkPolicy.enabled (not $v.networkPolicy.allowHttps) (not $v.networkPolicy.egress) }}
{{- fail "the network policies would block evaluator.uploadTo; set networkPolicy.allowHttps or networkPolicy.egress" }}
{{- end }}
{{- if eq $v.role "all" }}
{{- if $v.datacenters }}
{{- fail "datacenters needs role hub or datacenter; with role all, set learners" }}
{{- end }}
{{- else }}
{{- if not $v.datacenters }}
{{- fail (printf "role %s needs datacenters, the number of learners of each, as in {dc-a: 4, dc-b: 2}" $v.role) }}
{{- end }}
{{- if eq $v.tls.mode "none" }}
{{- fail "connections between clusters need TLS; set tls.mode to cert-manager or secrets" }}
{{- end }}
{{- end }}
{{- if eq $v.role "datacenter" }}
{{- if not (hasKey $v.datacenters $v.datacenter) }}
{{- fail (printf "datacenter is %s; set it to one of %s" $v.datacenter (keys $v.datacenters | sortAlpha | join ", ")) }}
{{- end }}
{{- if ne (len $v.hub.addresses) 2 }}
{{- fail "role datacenter needs hub.addresses, the DNS names of the hub's Services synchronizer-0 and synchronizer-1" }}
{{- end }}
{{- end }}
{{- if and $v.redis.sentinel $v.redis.external.url }}
{{- fail "redis.sentinel runs Redis in this release, and redis.external.url uses another one; remove one of them" }}
{{- end }}
{{- if include "diloco.hasHub" . }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace "synchronizer" }}
{{- /* Otherwise the next synchronizer to restart would disagree with the other one. */}}
{{- if ne (dig "metadata" "annotations" "decoupled-diloco/settings" "" .) (include "diloco.digest" $) }}
{{- fail (printf "the run's settings, number of learners, shards, TLS mode or Redis differ from those of the running fleet. Stop it with `kubectl -n %s delete job,statefulset --selector app.kubernetes.io/part-of=decoupled-diloco --cascade=foreground`, which keeps the stores, and try again" $.Release.Namespace) }}
{{- end }}
{{- end }}
{{- end }}
