{{/* The values of ingressController, as JSON. The defaults are repeated here because --reuse-values ignores values.yaml. */}}
{{- define "iapmesh.ingress.values" -}}
{{- $created := lookup "v1" "Secret" .Release.Namespace (printf "%s-created" .Release.Name) | dig "data" "trust_domain" "" | b64dec }}
{{- $defaults := dict "service" "ingress" "className" "iapmesh" "clusterDomain" "cluster.local" "trustDomain" (.Values.create.trustDomain | default $created) }}
{{- $own := merge (deepCopy .Values.ingressController) $defaults }}
{{- if not (hasKey $own "resources") }}
  {{- $_ := set $own "resources" (dict "requests" (dict "cpu" "50m" "memory" "128Mi")) }}
{{- end }}
{{- toJson $own }}
{{- end }}

{{- define "iapmesh.ingress.name" -}}
{{ .Release.Name }}-ingress
{{- end }}

{{/*
The selector labels of the controller's pod. The name label differs from the nodes', so that their selectors do not
match this pod.
*/}}
{{- define "iapmesh.ingress.labels" -}}
app.kubernetes.io/name: iapmesh-ingress
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "iapmesh.ingress.objectLabels" -}}
{{ include "iapmesh.ingress.labels" . }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}
