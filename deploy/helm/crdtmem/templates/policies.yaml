{{- include "crdtmem.eachShard" (list . "crdtmem.policies") }}
{{- define "crdtmem.policies" }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "crdtmem.name" . }}
  labels: {{- include "crdtmem.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "crdtmem.selector" . | nindent 6 }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "crdtmem.name" . }}
  labels: {{- include "crdtmem.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "crdtmem.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: 7420, protocol: TCP}
        - {port: 7420, protocol: UDP}
      {{- with .Values.networkPolicy.meshFrom }}
      from: {{- toYaml . | nindent 8 }}
        {{- if $.Values.pool.containers }}
        - podSelector:
            matchLabels: {{- include "crdtmem.poolSelector" $ | nindent 14 }}
        {{- end }}
      {{- end }}
    {{- if and .Values.clients.tlsSecret .Values.clients.httpPort }}
    - ports:
        - {port: {{ .Values.clients.httpPort }}, protocol: TCP}
      from:
        {{- if .Values.networkPolicy.clientsFrom }}
        {{- toYaml .Values.networkPolicy.clientsFrom | nindent 8 }}
        {{- if .Values.shards.file }}
        # The proxy and the other shards, which may be releases of their own.
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [crdtmem, crdtmem-proxy]}
        {{- end }}
        {{- else }}
        - namespaceSelector: {}
        {{- end }}
    {{- end }}
    {{- if .Values.kafka.port }}
    - ports:
        {{- range include "crdtmem.kafkaPorts" . | fromJsonArray }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
      {{- if .Values.networkPolicy.kafkaFrom }}
      from: {{- toYaml .Values.networkPolicy.kafkaFrom | nindent 8 }}
      {{- else if not .Values.kafka.advertise }}
      from:
        - namespaceSelector: {}
      {{- end }}
    {{- end }}
    {{- include "crdtmem.metricsIngress" . | nindent 4 }}
{{- end }}
{{- end }}
