{{- include "crdtmem.defaults" . -}}
{{- if .Values.alerts.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "crdtmem.name" . }}
  labels:
    {{- include "crdtmem.labels" . | nindent 4 }}
    {{- with .Values.alerts.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- .Files.Get "alerts.yaml" | replace "deploy/runbook.md" .Values.alerts.runbook | nindent 2 }}
{{- end }}
