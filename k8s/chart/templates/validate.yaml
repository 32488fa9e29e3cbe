{{- /* Rules that span several values, or whose remedy values.schema.json could not name. */}}
{{- $v := .Values }}
{{- if not $v.image }}
{{- fail "image is required: an image that has this package and your script, as in --set image=registry.example.com/train:1" }}
{{- end }}
{{- if and $v.integration (not $v.command) }}
{{- fail "integration applies to your own script; give a command such as [python, train.py], or remove it" }}
{{- end }}
{{- if and $v.command $v.trainer }}
{{- fail "trainer configures the shipped trainer, which command replaces; remove one of them" }}
{{- end }}
{{- if and (not $v.command) (include "diloco.hasSeveralRanks" .) }}
{{- fail "the shipped trainer is one process on one GPU; for several GPUs or pods, give a command such as [torchrun, train.py]" }}
{{- end }}
{{- if and (kindIs "slice" $v.command) (eq (len $v.command) 1) (contains " " (first $v.command)) }}
{{- fail "command is a list of one word with a space in it; separate the words with commas, as in [python, train.py]" }}
{{- end }}
{{- if not (regexMatch `^$|^[A-Za-z][A-Za-z0-9+.-]*://.` ($v.evaluator.uploadTo | default "")) }}
{{- fail "evaluator.uploadTo is not a URL; give a folder in object storage, such as s3://bucket/model" }}
{{- end }}
{{- if not (regexMatch `^$|^rediss?(\+sentinel|\+cluster)?://\S+$` ($v.redis.external.url | default "")) }}
{{- fail "redis.external.url is not a Redis URL; give one such as redis://host:6379, or see docs/redis.md" }}
{{- end }}
{{- range $value, $addresses := dict "hub.addresses" $v.hub.addresses "router.address" (compact (list $v.router.address)) "standby.address" (compact (list $v.standby.address)) }}
{{- range $addresses }}
{{- if not (or (regexMatch `^[a-z0-9.-]*[a-z][a-z0-9.-]*$` .) (include "diloco.isIpAddress" .)) }}
{{- fail (printf "%s has %q; give an IPv4 address or a DNS name in lower case, without a port" $value .) }}
{{- end }}
{{- end }}
{{- end }}
{{- if and $v.learner.hostNetwork $v.networkPolicy.enabled (not $v.networkPolicy.nodes) (or (eq $v.role "all") (include "diloco.hasRelay" .) (include "diloco.hasStandby" .)) }}
{{- fail "the network policies would block learners with learner.hostNetwork; set networkPolicy.nodes to their nodes' networks, as in [10.0.0.0/16]" }}
{{- end }}
{{- $locations := dict "snapshots.location" (include "diloco.snapshots" .) "checkpoints.location" $v.checkpoints.location "evaluator.uploadTo" $v.evaluator.uploadTo }}
{{- range $name, $location := $locations }}
{{- if contains "://" ($location | default "") }}
{{- if and $v.networkPolicy.enabled (not $v.networkPolicy.allowHttps) (not $v.networkPolicy.egress) }}
{{- fail (printf "the network policies would block %s; set networkPolicy.allowHttps or networkPolicy.egress" $name) }}
{{- end }}
{{- else if $location }}
{{- range $workload, $writes := dict "learner" (include "diloco.hasLearners" $) "synchronizer" (and (include "diloco.hasSynchronizers" $) (eq $name "snapshots.location")) }}
{{- $isMounted := false }}
{{- range (get $v $workload).volumeMounts }}
{{- $isMounted = or $isMounted (and (not .readOnly) (hasPrefix (print (clean .mountPath) "/") (print $location "/"))) }}
{{- end }}
{{- if and $writes (not $isMounted) }}
{{- fail (printf "%s is %s; give a URL such as s3://bucket/folder, or a path in a writable volume of %s.volumeMounts" $name $location $workload) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- with $v.snapshots.restore }}
{{- if not (and (kindIs "string" .) (regexMatch `^\d+\.\d+$` .)) }}
{{- fail "snapshots.restore must be a name from `diloco snapshot list`, in quotes, such as \"1.200\"" }}
{{- end }}
{{- end }}
{{- with $v.snapshots.branchFrom }}
{{- if and (contains "://" .) $v.networkPolicy.enabled (not $v.networkPolicy.allowHttps) (not $v.networkPolicy.egress) }}
{{- fail "the network policies would block snapshots.branchFrom; set networkPolicy.allowHttps or networkPolicy.egress" }}
{{- end }}
{{- if not $v.snapshots.restore }}
{{- fail "snapshots.branchFrom needs the parent's snapshot in snapshots.restore; clear both once the branch merges" }}
{{- end }}
{{- if has (trimSuffix "/" $v.snapshots.location) (list "" (trimSuffix "/" .)) }}
{{- fail "snapshots.location is empty or that of the parent; give the branch a location of its own" }}
{{- end }}
{{- end }}
{{- if eq $v.role "all" }}
{{- if $v.datacenters }}
{{- fail "datacenters needs role hub or datacenter; with role all, set learners" }}
{{- end }}
{{- if or (include "diloco.isRouted" .) (include "diloco.standbyDatacenter" .) }}
{{- fail "router and standby connect several clusters; with role all, remove them" }}
{{- end }}
{{- else }}
{{- if not $v.datacenters }}
{{- fail (printf "role %s needs datacenters, the number of learners of each, as in {dc-a: 4, dc-b: 2}" $v.role) }}
{{- end }}
{{- if eq $v.tls.mode "none" }}
{{- fail "connections between clusters need TLS; remove tls.mode" }}
{{- end }}
{{- /* All releases may share one file, and `helm upgrade --reuse-values` brings along the default. */}}
{{- $counts := ternary (pick $v.datacenters $v.datacenter) $v.datacenters (eq $v.role "datacenter") | values | toStrings }}
{{- if and $counts (not (has (toString $v.learners) (append $counts "2"))) }}
{{- fail (printf "learners is %d, but with role %s, datacenters gives the number of learners; set it there, and remove learners" (int $v.learners) $v.role) }}
{{- end }}
{{- end }}
{{- if and (include "diloco.issues" .) (not (include "diloco.hasCaretaker" .)) }}
{{- fail "tls.mode auto needs the caretaker, which issues the certificates; enable it, or set tls.mode to secrets or cert-manager" }}
{{- end }}
{{- if and (include "diloco.issues" .) (eq $v.role "all") (gt (int $v.learners) 1000) }}
{{- fail "the certificates of more than 1000 learners do not fit into one Secret; set tls.mode to cert-manager, or use a hub and datacenters" }}
{{- end }}
{{- if and $v.tls.denied (eq $v.tls.mode "none") }}
{{- fail "tls.denied names certificates, which tls.mode none does not use; remove one of them" }}
{{- end }}
{{- if and (or $v.hub.code $v.hub.relayCode) (not (include "diloco.joins" .)) }}
{{- fail "hub.code and hub.relayCode are for a release with role datacenter and tls.mode auto; remove them from this one" }}
{{- end }}
{{- if or (and $v.hub.relayCode (not $v.hub.code)) (and $v.hub.code $v.relay.enabled (not $v.hub.relayCode)) }}
{{- fail "a datacenter with a relay needs hub.code and hub.relayCode together; see \"Several clusters with Helm alone\" in the chart's README.md" }}
{{- end }}
{{- if eq $v.role "datacenter" }}
{{- if not (hasKey $v.datacenters $v.datacenter) }}
{{- fail (printf "datacenter is %s; set it to one of %s" $v.datacenter (keys $v.datacenters | sortAlpha | join ", ")) }}
{{- end }}
{{- if ne (len ($v.hub.addresses | default list)) 2 }}
{{- fail "role datacenter needs hub.addresses, the addresses of the hub's Services synchronizer-0 and synchronizer-1" }}
{{- end }}
{{- range $name, $own := pick $v "learner" (and $v.relay.enabled "relay" | toString) }}
{{- if and (include "diloco.proxy" $own) (not (include "diloco.proxyPort" $own)) $v.networkPolicy.enabled (not $v.networkPolicy.egress) }}
{{- fail (printf "the network policies would block the proxy in %s.env; give its port in the variable's value, or a rule in networkPolicy.egress" $name) }}
{{- end }}
{{- end }}
{{- if and (include "diloco.hubRoutes" . | fromJson) (not $v.router.address) }}
{{- fail "with router.enabled, role datacenter needs router.address, the address of the hub's Service router" }}
{{- end }}
{{- end }}
{{- if and $v.standby.address (not $v.standby.datacenter) }}
{{- fail "standby.address needs standby.datacenter, whose release runs that standby; set it, or remove the address" }}
{{- end }}
{{- with include "diloco.standbyDatacenter" . }}
{{- if not (hasKey $v.datacenters .) }}
{{- fail (printf "standby.datacenter is %s; set it to one of %s" . (keys $v.datacenters | sortAlpha | join ", ")) }}
{{- end }}
{{- if not (include "diloco.isRouted" $) }}
{{- fail "a standby outside the hub reaches Redis and the shards through the router; set router.enabled" }}
{{- end }}
{{- if not (or $v.standby.address (include "diloco.hasStandby" $)) }}
{{- fail (printf "standby.datacenter needs standby.address, the address of the Service standby-router in %s" .) }}
{{- end }}
{{- end }}
{{- /* The synchronizers would refuse these settings only after the install. `atoi` gives 0 for 1e3. */}}
{{- $run := include "diloco.settings" . | fromJson }}
{{- $declared := .Files.Get "files/settings.yaml" | fromYaml }}
{{- if and (include "diloco.hasTotalTokens" .) (ne ($run.DILOCO_TOTAL_GLOBAL_STEPS | default "0") "0") }}
{{- fail "run.total_tokens and run.total_global_steps both set the run's length; remove one of them, or set it to 0" }}
{{- end }}
{{- if and (atoi ($run.DILOCO_EPOCHS | default "0")) (or (not $v.command) (include "diloco.hasTotalTokens" .) (ne ($run.DILOCO_TOTAL_GLOBAL_STEPS | default "0") "0")) }}
{{- fail "run.epochs needs a command, and replaces run.total_tokens and run.total_global_steps; remove those, or set them to 0" }}
{{- end }}
{{- $hasFixedShards := eq (include "diloco.dataMode" $run) "shards" }}
{{- $planned := atoi $run.DILOCO_NUM_LEARNERS }}
{{- if and $planned (gt (atoi ($run.DILOCO_QUORUM | default (toString $declared.run.quorum.default))) $planned) }}
{{- fail (printf "run.quorum is %s, but only %d learners are planned; lower it, or add learners" $run.DILOCO_QUORUM $planned) }}
{{- end }}
{{- if and $planned $hasFixedShards (lt $planned (atoi (include "diloco.allLearners" .))) }}
{{- fail "run.num_learners is below the number of learners, so some would get no data; remove it, or begin a run without run.data_mode shards" }}
{{- end }}
{{- if and $v.snapshots.skipData (ne (toString $v.snapshots.skipData) "discarded") $hasFixedShards }}
{{- fail "a number in snapshots.skipData needs a run with run.data_mode leases; set it to discarded" }}
{{- end }}
{{- with $v.learner.minPods }}
{{- if gt (int .) (int $v.learner.pods) }}
{{- fail (printf "learner.minPods is %d, but an island has only %d pods; lower it, or raise learner.pods" (int .) (int $v.learner.pods)) }}
{{- end }}
{{- end }}
{{- if and (include "diloco.isElastic" .) $hasFixedShards }}
{{- fail "with learner.minPods, the number of an island's ranks changes, which needs leased data; remove it, or begin a run without run.data_mode shards" }}
{{- end }}
{{- if and (include "diloco.isElastic" .) (include "diloco.hasLearners" .) (semverCompare "<1.31.0-0" .Capabilities.KubeVersion.Version) }}
{{- fail "learner.minPods needs the success policy of Kubernetes 1.31, without which a Job that lacks a pod never completes; upgrade the cluster, or remove the value" }}
{{- end }}
{{- $fragments := atoi ($run.DILOCO_NUM_FRAGMENTS | default "0") }}
{{- $overlap := atoi ($run.DILOCO_OVERLAP | default (toString $declared.run.overlap.default)) }}
{{- if and $fragments (ge $overlap $fragments) }}
{{- fail (printf "run.overlap is %d, but each round in flight needs one of the %d fragments; lower it, or raise run.num_fragments" $overlap $fragments) }}
{{- end }}
{{- range $section, $settings := $declared }}
{{- range $name, $setting := $settings }}
{{- with get $run (print "DILOCO_" (upper $name)) | trim }}
{{- if and $setting.choices (not (has (. | lower | replace "_" "-") $setting.choices)) }}
{{- fail (printf "%s.%s is %q; give one of %s" $section $name . (join ", " $setting.choices)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- $codecs := .Files.Get "files/codecs.yaml" | fromYaml }}
{{- range $name, $codec := pick $v.run "codec_up" "codec_down" }}
{{- if and (trim $codec) (not (has ($codec | trim | lower) $codecs.accepted)) }}
{{- fail (printf "run.%s is %q; give one of %s" $name $codec (join ", " $codecs.offered)) }}
{{- end }}
{{- end }}
{{- if and $v.redis.sentinel $v.redis.external.url }}
{{- fail "redis.sentinel runs Redis in this release, and redis.external.url uses another one; remove one of them" }}
{{- end }}
{{- /* Kubernetes would refuse these in the middle of an install or upgrade. */}}
{{- $specs := dict
  "learner" (include "diloco.learnerJob" (dict "root" . "index" 0 "job" "") | fromYaml)
  "synchronizer" (include "diloco.synchronizerSet" . | fromYaml).spec
  "evaluator" (include "diloco.evaluatorJob" . | fromYaml) }}
{{- if include "diloco.hasRelay" . }}{{ $_ := set $specs "relay" (include "diloco.relaySet" . | fromYaml).spec }}{{ end }}
{{- $resources := dict "synchronizer.shardResources" $v.synchronizer.shardResources "router.resources" $v.router.resources "caretaker.resources" $v.caretaker.resources }}
{{- range keys $specs }}{{ $_ := set $resources (print . ".resources") (get $v .).resources }}{{ end }}
{{- range $value, $given := $resources }}
{{- range $kind, $amounts := pick ($given | default dict) "requests" "limits" }}
{{- range $name, $amount := $amounts }}
{{- if not (regexMatch `^\+?(\d+\.?\d*|\.\d+)([KMGTPE]i|[numkMGTPE]|[eE][+-]?\d+)?$` ($amount | default 0 | toString | trim)) }}
{{- fail (printf "%s.%s.%s is %q; give a quantity such as 4Gi, 500m or 2" $value $kind $name (toString $amount)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- range $workload, $spec := $specs }}
{{- $volumes := list }}
{{- range $spec.volumeClaimTemplates }}{{ $volumes = append $volumes .metadata.name }}{{ end }}
{{- range $spec.template.spec.volumes }}
{{- if has .name $volumes }}
{{- fail (printf "%s.volumes has the name %q, which the pod already uses; choose another" $workload .name) }}
{{- end }}
{{- $volumes = append $volumes .name }}
{{- end }}
{{- $paths := list }}
{{- range (first $spec.template.spec.containers).volumeMounts }}
{{- if not (has .name $volumes) }}
{{- fail (printf "%s.volumeMounts names the volume %q; add it to %s.volumes" $workload .name $workload) }}
{{- end }}
{{- if has .mountPath $paths }}
{{- fail (printf "%s.volumeMounts has the path %s, where the pod already mounts a volume; choose another" $workload .mountPath) }}
{{- end }}
{{- $paths = append $paths .mountPath }}
{{- end }}
{{- end }}
