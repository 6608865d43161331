{{- include "crdtmem.eachShard" (list . "crdtmem.services") }}
{{- define "crdtmem.services" }}
{{- $name := include "crdtmem.name" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-mesh
  labels: {{- include "crdtmem.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A node has to be found before it is ready: it waits for others to admit it.
  publishNotReadyAddresses: true
  selector: {{- include "crdtmem.selector" . | nindent 4 }}
  ports:
    - {name: mesh, port: 7420, targetPort: mesh, protocol: TCP}
    - {name: mesh-udp, port: 7420, targetPort: mesh-udp, protocol: UDP}
    - {name: probes, port: 7430, targetPort: probes, protocol: TCP}
{{- if and .Values.clients.tlsSecret .Values.clients.httpPort }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "crdtmem.labels" . | nindent 4 }}
spec:
  {{- if .Values.shards.file }}
  # A proxy, or a node of another shard, stays with one node, so that its clients read their own writes.
  sessionAffinity: ClientIP
  {{- end }}
  selector: {{- include "crdtmem.selector" . | nindent 4 }}
  ports:
    - {name: https, port: {{ .Values.clients.httpPort }}, targetPort: https, protocol: TCP}
{{- end }}
{{- if .Values.mesh.serviceType }}
{{- $services := get (dict "same" (dict "" (list "TCP" "UDP")) "separate" (dict "" (list "TCP") "-udp" (list "UDP")) "none" (dict "" (list "TCP"))) .Values.mesh.udpService }}
{{- range $number := until (int .Values.replicas) }}
{{- range $suffix, $protocols := $services }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $number }}{{ $suffix }}
  labels: {{- include "crdtmem.labels" $ | nindent 4 }}
  {{- with $.Values.mesh.serviceAnnotations }}
  annotations: {{- toYaml . | replace "$(POD_NAME)" (printf "%s-%d" $name $number) | nindent 4 }}
  {{- end }}
spec:
  type: {{ $.Values.mesh.serviceType }}
  publishNotReadyAddresses: true
  selector:
    {{- include "crdtmem.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $number }}
  ports:
    {{- if has "TCP" $protocols }}
    - {name: mesh, port: 7420, targetPort: mesh, protocol: TCP}
    {{- end }}
    {{- if has "UDP" $protocols }}
    - {name: mesh-udp, port: 7420, targetPort: mesh-udp, protocol: UDP}
    {{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
