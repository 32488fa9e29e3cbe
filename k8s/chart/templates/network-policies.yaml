{{- /* The start of a policy. Arguments: the root context, name, pod selector as YAML, policy types. */}}
{{- define "diloco.policy" }}
{{- $selector := index . 2 | fromYaml }}
{{- /* `diloco chaos run --partition policy` isolates a pod with this label. */}}
{{- if not (has (index . 1) (list "deny-all" "allow-dns")) }}
{{- $uncut := dict "key" "chaos.decoupled-diloco.org/cut" "operator" "DoesNotExist" }}
{{- $_ := set $selector "matchExpressions" (append ($selector.matchExpressions | default list) $uncut) }}
{{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "diloco.metadata" (list (index . 0) (index . 1) "") | nindent 2 }}
spec:
  podSelector:
    {{- toYaml $selector | nindent 4 }}
  policyTypes: {{ slice . 3 | toJson }}
{{- end }}

{{- /* A rule for pods of the fleet. Arguments: from or to, pod selector as YAML, TCP ports. */}}
{{- define "diloco.rule" -}}
- {{ index . 0 }}:
    - podSelector:
        {{- index . 1 | nindent 8 }}
  ports:
    {{- range slice . 2 }}
    - {protocol: TCP, port: {{ . }}}
    {{- end }}
{{- end }}

{{- /* A rule for other clusters. Arguments: from or to, networks, and TCP ports if not only gRPC's. */}}
{{- define "diloco.remoteRule" -}}
- {{ index . 0 }}:
    {{- range index . 1 }}
    - ipBlock: {cidr: {{ quote . }}}
    {{- end }}
  ports:
    {{- range slice . 2 | default (list 50051) }}
    - {protocol: TCP, port: {{ . }}}
    {{- end }}
{{- end }}

{{- if .Values.networkPolicy.enabled }}
{{- $v := .Values }}
{{- $fleet := include "diloco.components" list }}
{{- $learners := include "diloco.components" (list "learner") }}
{{- $synchronizers := include "diloco.components" (list "synchronizer") }}
{{- $relay := and (include "diloco.hasRelay" .) "relay" }}
{{- $shards := include "diloco.components" (list "shard") }}
{{- $redis := include "diloco.components" (list "redis") }}
{{- $redisPorts := ternary (list 6379 26379) (list 6379) $v.redis.sentinel }}
{{- include "diloco.policy" (list . "deny-all" $fleet "Ingress" "Egress") }}
{{- include "diloco.policy" (list . "allow-dns" $fleet "Egress") }}
  egress:
    - to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: kube-system}
          podSelector:
            matchLabels: {k8s-app: kube-dns}
        # NodeLocal DNSCache, and GKE's Cloud DNS.
        - ipBlock: {cidr: 169.254.20.10/32}
        - ipBlock: {cidr: 169.254.169.254/32}
      ports:
        - {protocol: UDP, port: 53}
        - {protocol: TCP, port: 53}
    {{- if .Capabilities.APIVersions.Has "security.openshift.io/v1" }}
    - to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: openshift-dns}
      ports:
        - {protocol: UDP, port: 5353}
        - {protocol: TCP, port: 5353}
    {{- end }}

{{- if include "diloco.hasCaretaker" . }}
{{- $caretaker := include "diloco.components" (list "caretaker") }}
{{- include "diloco.policy" (list . "caretaker" $caretaker "Egress") }}
  # No portable rule selects the API server.
  egress: [{}]
{{- if include "diloco.hasHub" . }}
{{- include "diloco.policy" (list . "from-caretaker" $synchronizers "Ingress") }}
  ingress:
    {{- include "diloco.rule" (list "from" $caretaker 8080) | nindent 4 }}
{{- end }}
{{- end }}

{{- range $client, $exists := dict "learner" (include "diloco.hasLearners" .) "evaluator" (include "diloco.hasEvaluator" .) "relay" $relay }}
{{- if $exists }}
{{- include "diloco.policy" (list $ $client (include "diloco.components" (list $client)) "Ingress" "Egress") }}
  egress:
    {{- include "diloco.rule" (list "to" $synchronizers 50051) | nindent 4 }}
    {{- if and (include "diloco.hasSynchronizers" $) (include "diloco.hasShards" $) }}
    {{- include "diloco.rule" (list "to" $shards 50051) | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}

{{- if $relay }}
{{- $relays := include "diloco.components" (list "relay") }}
{{- include "diloco.policy" (list . "learner-to-relay" $learners "Egress") }}
  egress:
    {{- include "diloco.rule" (list "to" $relays 50071) | nindent 4 }}
{{- include "diloco.policy" (list . "relay-from-learners" $relays "Ingress") }}
  ingress:
    {{- include "diloco.rule" (list "from" $learners 50071) | nindent 4 }}
{{- end }}

{{- if and (include "diloco.hasLearners" .) (include "diloco.anyLearner" (list . "diloco.hasSeveralPods")) }}
{{- include "diloco.policy" (list . "islands" $learners "Ingress" "Egress") }}
  # gloo and NCCL listen on random ports.
  {{- range $direction, $peer := dict "ingress" "from" "egress" "to" }}
  {{ $direction }}:
    {{- include "diloco.rule" (list $peer $learners "1024, endPort: 65535") | nindent 4 }}
  {{- end }}
{{- end }}

{{- if include "diloco.anyLearner" (list . "diloco.hasCheckpointServers") }}
{{- $servers := include "diloco.components" (list "checkpoints") }}
{{- include "diloco.policy" (list . "learner-to-checkpoints" $learners "Egress") }}
  egress:
    {{- include "diloco.rule" (list "to" $servers 8090) | nindent 4 }}
{{- include "diloco.policy" (list . "checkpoints" $servers "Ingress") }}
  ingress:
    {{- include "diloco.rule" (list "from" $learners 8090) | nindent 4 }}
    {{- if $v.learner.hostNetwork }}
    {{- /* Only a datacenter may leave out its nodes. It has TLS, so the servers demand a token. */}}
    {{- include "diloco.remoteRule" (list "from" ($v.networkPolicy.nodes | default (list "0.0.0.0/0" "::/0")) 8090) | nindent 4 }}
    {{- end }}
{{- end }}

{{- if and $v.learner.hostNetwork (or (eq $v.role "all") $relay (include "diloco.hasStandby" .)) }}
{{- include "diloco.policy" (list . "from-nodes" (include "diloco.components" (list "synchronizer" "shard" "relay")) "Ingress") }}
  # Learners on their nodes' network match no pod selector.
  ingress:
    {{- include "diloco.remoteRule" (list "from" $v.networkPolicy.nodes) | nindent 4 }}
        - {protocol: TCP, port: 50071}
{{- end }}

{{- if eq $v.role "datacenter" }}
{{- include "diloco.policy" (list . "learner-to-hub" (include "diloco.components" (list "learner" $relay)) "Egress") }}
  egress:
    {{- include "diloco.remoteRule" (list "to" $v.hub.networks) | nindent 4 }}
    {{- range list (include "diloco.proxyPort" $v.learner) (and $relay (include "diloco.proxyPort" $v.relay)) | compact | uniq }}
    # An HTTP proxy, outside the cluster or in it.
    - to: [{ipBlock: {cidr: 0.0.0.0/0}}, {namespaceSelector: {}}]
      ports:
        - {protocol: TCP, port: {{ . }}}
    {{- end }}
{{- end }}

{{- if include "diloco.hasSynchronizers" . }}
{{- include "diloco.policy" (list . "synchronizer" $synchronizers "Ingress" "Egress") }}
  ingress:
    {{- include "diloco.rule" (list "from" (include "diloco.components" (list "learner" "evaluator" "synchronizer" $relay)) 50051) | nindent 4 }}
  egress:
    {{- include "diloco.rule" (list "to" $synchronizers 50051) | nindent 4 }}
    {{- if $v.redis.external.url }}
    - to: {{ toJson $v.redis.external.to }}
      ports:
        {{- $ports := toStrings $v.redis.external.ports }}
        {{- range regexFindAll ":[0-9]+([,/?]|$)" $v.redis.external.url -1 }}
        {{- $ports = append $ports (regexFind "[0-9]+" .) }}
        {{- end }}
        {{- range uniq $ports }}
        - {protocol: TCP, port: {{ int . }}}
        {{- end }}
    {{- else }}
    {{- include "diloco.rule" (concat (list "to" $redis) $redisPorts) | nindent 4 }}
    {{- end }}
{{- end }}

{{- if eq $v.role "hub" }}
{{- include "diloco.policy" (list . "synchronizer-from-outside" $synchronizers "Ingress") }}
  ingress:
    {{- include "diloco.remoteRule" (list "from" $v.hub.allowFrom) | nindent 4 }}
{{- end }}

{{- with include "diloco.portsOf" (include "diloco.ownRoutes" .) | fromJson }}
{{- $ports := values . | sortAlpha }}
{{- $servers := list (and (include "diloco.hasShards" $) "shard") (and (include "diloco.hasStandby" $) "synchronizer") (and .redis "redis") }}
{{- $routed := include "diloco.components" $servers }}
{{- $routers := include "diloco.components" (list "router") }}
{{- include "diloco.policy" (list $ "router" $routers "Ingress" "Egress") }}
  ingress:
    {{- include "diloco.remoteRule" (concat (list "from" $v.hub.allowFrom) $ports) | nindent 4 }}
  egress:
    {{- include "diloco.rule" (concat (list "to" $routed) $ports) | nindent 4 }}
{{- include "diloco.policy" (list $ "from-router" $routed "Ingress") }}
  ingress:
    {{- include "diloco.rule" (concat (list "from" $routers) $ports) | nindent 4 }}
{{- end }}

{{- if and (include "diloco.standbyDatacenter" .) (include "diloco.hasSynchronizers" .) }}
{{- $ports := concat (list 50051) (ternary $redisPorts list (and (eq $v.role "datacenter") (empty $v.redis.external.url))) }}
{{- include "diloco.policy" (list . "to-other-replicas" (include "diloco.components" (list "synchronizer" "shard" "evaluator")) "Egress") }}
  # Either cluster may lead.
  egress:
    {{- include "diloco.remoteRule" (concat (list "to" $v.hub.networks) $ports) | nindent 4 }}
{{- end }}

{{- if include "diloco.hasRedis" . }}
{{- include "diloco.policy" (list . "redis" $redis "Ingress" "Egress") }}
  ingress:
    {{- include "diloco.rule" (concat (list "from" $synchronizers) $redisPorts) | nindent 4 }}
  {{- if $v.redis.sentinel }}
    {{- include "diloco.rule" (concat (list "from" $redis) $redisPorts) | nindent 4 }}
  egress:
    {{- include "diloco.rule" (concat (list "to" $redis) $redisPorts) | nindent 4 }}
  {{- end }}
{{- end }}

{{- if and (include "diloco.hasSynchronizers" .) (include "diloco.hasShards" .) }}
{{- include "diloco.policy" (list . "shard" $shards "Ingress" "Egress") }}
  ingress:
    {{- include "diloco.rule" (list "from" (include "diloco.components" (list "learner" "evaluator" "shard" $relay)) 50051) | nindent 4 }}
  egress:
    {{- include "diloco.rule" (list "to" $shards 50051) | nindent 4 }}
{{- range include "diloco.ownSynchronizers" . | fromJsonArray }}
{{- $pod := print $fleet "\n  statefulset.kubernetes.io/pod-name: " . }}
{{- $ownShards := print $fleet "\n  decoupled-diloco/shard-of: " . }}
{{- include "diloco.policy" (list $ (print "shards-from-" .) $ownShards "Ingress") }}
  ingress:
    {{- include "diloco.rule" (list "from" $pod 50051) | nindent 4 }}
{{- include "diloco.policy" (list $ (print . "-to-shards") $pod "Egress") }}
  egress:
    {{- include "diloco.rule" (list "to" $ownShards 50051) | nindent 4 }}
{{- end }}
{{- end }}

{{- if or $v.networkPolicy.allowHttps $v.networkPolicy.egress }}
{{- $writer := and (include "diloco.hasShards" .) (include "diloco.snapshots" .) "shard" }}
{{- include "diloco.policy" (list . "egress" (include "diloco.components" (list "learner" "evaluator" "synchronizer" $writer (and $relay (include "diloco.proxy" $v.relay) "relay"))) "Egress") }}
  egress:
    {{- if $v.networkPolicy.allowHttps }}
    - to:
        - ipBlock:
            cidr: 0.0.0.0/0
            except: [10.0.0.0/8, 100.64.0.0/10, 169.254.0.0/16, 172.16.0.0/12, 192.168.0.0/16]
      ports:
        - {protocol: TCP, port: 443}
    {{- end }}
    {{- range $v.networkPolicy.egress }}
    - {{ toJson . }}
    {{- end }}
{{- end }}

{{- range $target, $exists := dict "learner" (include "diloco.hasLearners" .) "synchronizer" (include "diloco.hasHub" .) }}
{{- if and $exists $v.monitoring.enabled }}
{{- include "diloco.policy" (list $ (print "scraping-" $target) (include "diloco.components" (list $target)) "Ingress") }}
  ingress:
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote $v.monitoring.namespace }}}
      ports:
        - {protocol: TCP, port: 8080}
{{- end }}
{{- end }}
{{- end }}
