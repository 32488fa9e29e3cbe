{{- /*
Helm creates the new Jobs even if Kubernetes refuses another resource, and then keeps the old ones.
An upgrade that cannot succeed must therefore fail here, before anything is applied.
`diloco.keptClaim` checks the claims of the evaluator and the learners.
*/}}
{{- $v := .Values }}
{{- $kubectl := print "kubectl -n " .Release.Namespace }}
{{- $fleet := "--selector app.kubernetes.io/part-of=decoupled-diloco" }}
{{- $stop := printf "Stop it with `diloco down` or `%s delete job,statefulset %s --cascade=foreground`, which keeps the stores, and try again" $kubectl $fleet }}

{{- /* An install that takes over a run from plain manifests must not change a setting by omitting it. */}}
{{- with (include "diloco.live" (list . "v1" "ConfigMap") | fromJson).run }}
{{- if ne (dig "labels" "app.kubernetes.io/managed-by" "" .metadata) "Helm" }}
{{- $variables := include "diloco.runVariables" $ | fromJson }}
{{- $missing := list }}
{{- range $name, $value := .data }}
{{- if ne $value (get $variables $name) }}{{ $missing = append $missing (printf "%s=%q" $name $value) }}{{ end }}
{{- end }}
{{- with $missing }}
{{- fail (printf "the run in this namespace has %s. Give the same text in run, trainer or command, or remove the variable with `%s edit configmap run`" (join ", " .) $kubectl) }}
{{- end }}
{{- end }}
{{- end }}

{{- if include "diloco.hasSynchronizers" . }}
{{- $sets := include "diloco.live" (list . "apps/v1" "StatefulSet") | fromJson }}
{{- /* A branch may choose other data. */}}
{{- if not $v.snapshots.branchFrom }}
{{- with (include "diloco.storedRun" . | default "{}" | fromJson).settings }}{{ include "diloco.checkFixedSettings" (list $ .) }}{{ end }}
{{- end }}
{{- with and (include "diloco.runsServers" .) $sets.synchronizer }}
{{- /* Otherwise the next synchronizer to restart would disagree with the other one. */}}
{{- $differs := ne (dig "annotations" "decoupled-diloco/settings" "" .metadata) (include "diloco.digest" $) }}
{{- /* Only the move to TLS works in place, because the caretaker restarts the servers together. */}}
{{- range .spec.template.spec.volumes }}{{ $differs = or $differs (and (eq .name "tls") (eq $v.tls.mode "none")) }}{{ end }}
{{- if and $differs (not (include "diloco.isStranded" $)) }}
{{- $remedy := $stop }}
{{- with ((include "diloco.live" (list $ "v1" "ConfigMap") | fromJson).run).data }}
{{- /* Without a caretaker, nothing records whether the run has begun. */}}
{{- if not (include "diloco.live" (list $ "apps/v1" "Deployment") | fromJson).caretaker }}{{ include "diloco.checkFixedSettings" (list $ .) }}{{ end }}
{{- if and (eq (include "diloco.dataMode" .) "leases") (ne .DILOCO_NUM_LEARNERS (include "diloco.settings" $ | fromJson).DILOCO_NUM_LEARNERS) }}
{{- $remedy = printf "%s. A run with leases needs no stop to add or remove learners, if you set run.num_learners=%s" $stop .DILOCO_NUM_LEARNERS }}
{{- end }}
{{- end }}
{{- fail (print "the run's settings, number of learners, shards, TLS mode or Redis differ from those of the running fleet. " $remedy) }}
{{- end }}
{{- if not (has (include "diloco.restore" $) (list "" (dig "annotations" "decoupled-diloco/restore" "" .metadata))) }}
{{- fail (print "snapshots.restore cannot be applied to a running fleet. " $stop) }}
{{- end }}
{{- end }}
{{- if and $sets.redis (ne (eq ($sets.redis.spec.podManagementPolicy | default "") "Parallel") (not (empty $v.redis.sentinel))) }}
{{- fail (print "redis.sentinel differs from that of the running fleet. " $stop) }}
{{- end }}
{{- range $name, $key := dict "synchronizer" "storage" "synchronizer-0-shard" "shardStorage" "synchronizer-1-shard" "shardStorage" "synchronizer-2-shard" "shardStorage" "redis" "" }}
{{- with get $sets $name }}
{{- $claim := (first .spec.volumeClaimTemplates).spec }}
{{- $class := $claim.storageClassName | default "" }}
{{- if ne $class ($v.storageClass | default "") }}
{{- fail (printf "storageClass cannot change, because StatefulSet %s already has its volumes; keep %q" $name $class) }}
{{- end }}
{{- $size := $claim.resources.requests.storage }}
{{- if and $key (ne (include "diloco.bytes" $size) (include "diloco.bytes" (get $v.synchronizer $key))) }}
{{- fail (printf "synchronizer.%s cannot change while StatefulSet %s exists; keep %s, or follow \"Growing a volume\" in docs/helm.md" $key $name $size) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* A quota or a webhook can still fail an upgrade halfway, and Helm forgets the Jobs that it made. */}}
{{- $seen := dict }}
{{- range $name, $job := include "diloco.live" (list . "batch/v1" "Job") | fromJson }}
{{- with and (not $job.metadata.deletionTimestamp) (regexFind `^learner-\d+-` $name) }}
{{- if hasKey $seen . }}
{{- fail (printf "a failed upgrade has left several sets of learners with the same ids. Remove them with `%s delete job %s --cascade=foreground`, and try again" $kubectl $fleet) }}
{{- end }}
{{- $_ := set $seen . true }}
{{- end }}
{{- end }}
