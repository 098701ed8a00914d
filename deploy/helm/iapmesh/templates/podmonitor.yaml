{{- if (.Values.podMonitor).enabled }}
{{- $own := .Values.podMonitor }}
{{- $job := $own.job | default "iapmesh" }}
{{- $names := list }}
{{- range include "iapmesh.groups" . | fromJsonArray }}
  {{- $names = append $names .Release.Name }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{- merge dict ($own.labels | default dict) (include "iapmesh.objectLabels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: iapmesh}
    matchExpressions:
      - {key: app.kubernetes.io/instance, operator: In, values: {{ toJson $names }}}
  podMetricsEndpoints: {{- include "iapmesh.metricsEndpoints" (list $own $job) | nindent 4 }}
{{- if (.Values.ingressController).enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "iapmesh.ingress.name" . }}
  labels: {{- merge dict ($own.labels | default dict) (include "iapmesh.ingress.objectLabels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "iapmesh.ingress.labels" . | nindent 6 }}
  {{- /* The alerts treat every job that begins with iapmesh as a mesh of nodes. */}}
  podMetricsEndpoints: {{- include "iapmesh.metricsEndpoints" (list $own (printf "ingress-%s" $job)) | nindent 4 }}
{{- end }}
{{- end }}

{{/* Renders the metrics endpoints. Arguments: the podMonitor values and the job label. */}}
{{- define "iapmesh.metricsEndpoints" -}}
{{- $own := first . -}}
- port: ops
  path: /metrics
  {{- include "iapmesh.fields" (list $own "interval" "metricRelabelings" "scrapeTimeout") | nindent 2 }}
  relabelings:
    # The alerts want one job for each mesh. The operator would make one for each PodMonitor.
    - {action: replace, targetLabel: job, replacement: {{ last . | quote }}}
    {{- with $own.relabelings }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
