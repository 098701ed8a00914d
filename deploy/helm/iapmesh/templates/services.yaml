{{- range include "iapmesh.groups" . | fromJsonArray }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{- include "iapmesh.labels" . | nindent 4 }}
  {{- with .Values.nodesDomain }}
  annotations: # for external-dns, which then makes a record for each pod. Before 0.22, it reads the prefix with "alpha"
    external-dns.kubernetes.io/hostname: {{ . }}
    external-dns.kubernetes.io/ttl: "30"
    external-dns.alpha.kubernetes.io/hostname: {{ . }}
    external-dns.alpha.kubernetes.io/ttl: "30"
  {{- end }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # nodes must find each other before they are ready
  selector: {{- include "iapmesh.labels" . | nindent 4 }}
  {{- if not .Values.dialOut }}
  ports:
    - {name: mesh, port: 7443}
    - {name: gossip, port: 7946}
    - {name: gossip-udp, port: 7946, protocol: UDP}
  {{- end }}
{{- if and (has "proxy" .Values.roles) (not .Values.dialOut) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "iapmesh.labels" . | nindent 4 }}
  {{- $annotations := deepCopy (.Values.service.annotations | default dict) }}
  {{- with .Values.entrance }}
    {{- $host := regexReplaceAll ":[0-9]+$" . "" }}
    {{- $keys := list "external-dns.kubernetes.io/hostname" "external-dns.alpha.kubernetes.io/hostname" }}
    {{- range $keys }}
      {{- $_ := set $annotations . (append (get $annotations . | nospace | splitList "," | compact) $host | uniq | join ",") }}
    {{- end }}
  {{- end }}
  {{- with $annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- if ne .Values.service.type "ClusterIP" }}
  externalTrafficPolicy: {{ .Values.service.externalTrafficPolicy }}
  {{- end }}
  selector: {{- include "iapmesh.labels" . | nindent 4 }}
  ports:
    - {name: https, port: 443, targetPort: proxy}
    {{- if (.Values.acme).enabled }}
    - {name: http, port: 80, targetPort: http}
    {{- end }}
{{- end }}
{{- if (.Values.console).enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-console
  labels: {{- include "iapmesh.labels" . | nindent 4 }}
  {{- with .Values.console.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.console.serviceType | default "ClusterIP" }}
  selector: {{- include "iapmesh.labels" . | nindent 4 }}
  ports:
    - {name: https, port: 8443, targetPort: console}
{{- end }}
{{- end }}
