{{- include "crdtmem.defaults" . -}}
{{- if .Values.kafka.port }}
{{- $name := include "crdtmem.name" . }}
{{- $kafka := .Values.kafka }}
{{- $ports := include "crdtmem.kafkaPorts" . | fromJsonArray }}
{{- if .Values.shards.file }}
{{- fail "the chart has no Kafka listeners for shards: unset kafka.port or shards.file" }}
{{- end }}
{{- if not $kafka.tlsSecret }}
{{- fail "kafka.port needs kafka.tlsSecret: clients send their API keys to every pod" }}
{{- end }}
{{- if hasKey $kafka.standIns .Values.region }}
{{- fail "kafka.standIns is for other regions: kafka.port serves this one" }}
{{- end }}
{{- $all := concat $ports (list 7420 7430 .Values.clients.httpPort) | toStrings }}
{{- if ne (len $all) (len (uniq $all)) }}
{{- fail "kafka.port and kafka.standIns need ports of their own, other than 7420, 7430 and clients.httpPort" }}
{{- end }}
{{- if and $kafka.serviceType (not $kafka.advertise) }}
{{- fail "kafka.serviceType needs kafka.advertise: the host that leads to a pod's Service" }}
{{- end }}
{{- if and $kafka.advertise (gt (int .Values.replicas) 1) (not (contains "$(POD_NAME)" $kafka.advertise)) }}
{{- fail "kafka.advertise needs $(POD_NAME): clients have to reach each pod" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-kafka
  labels: {{- include "crdtmem.labels" . | nindent 4 }}
spec:
  selector: {{- include "crdtmem.selector" . | nindent 4 }}
  ports:
    {{- range $ports }}
    - {name: kafka-{{ . }}, port: {{ . }}, protocol: TCP}
    {{- end }}
{{- range $number := until (ternary (int .Values.replicas) 0 (ne $kafka.serviceType "")) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $number }}-kafka
  labels: {{- include "crdtmem.labels" $ | nindent 4 }}
  {{- with $kafka.serviceAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $kafka.serviceType }}
  # Other nodes send clients to every node that is alive, ready or not.
  publishNotReadyAddresses: true
  selector:
    {{- include "crdtmem.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $number }}
  ports:
    {{- range $ports }}
    - {name: kafka-{{ . }}, port: {{ . }}, protocol: TCP}
    {{- end }}
{{- end }}
{{- end }}
