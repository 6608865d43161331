{{- include "crdtmem.eachShard" (list . "crdtmem.servicemonitor") }}
{{- define "crdtmem.servicemonitor" }}
{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "crdtmem.name" . }}
  labels:
    {{- include "crdtmem.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels: {{- include "crdtmem.selector" . | nindent 6 }}
  endpoints:
    - port: probes
      path: /metrics
      relabelings:
        # All regions of a cluster are one job: see the alert rules.
        - {targetLabel: job, replacement: crdtmem-{{ .Values.cluster }}}
        - {targetLabel: region, replacement: {{ .Values.region | quote }}}
{{- end }}
{{- end }}
