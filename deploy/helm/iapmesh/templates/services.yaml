{{- range include "iapmesh.groups" . | fromJsonArray }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{- include "iapmesh.objectLabels" . | nindent 4 }}
  {{- if and .Values.nodesDomain (not (.Values.podService).enabled) }}
  annotations: {{- include "iapmesh.externalDNS" .Values.nodesDomain | nindent 4 }} # it makes a record for each pod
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
{{- if (.Values.podService).enabled }}
{{- $group := . }}
{{- $own := .Values.podService }}
{{- range until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" $group.Release.Name . }}
{{- $record := include "iapmesh.externalDNS" (printf "%s.%s" $pod $group.Values.nodesDomain) | fromYaml }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}
  labels: {{- include "iapmesh.objectLabels" $group | nindent 4 }}
  annotations: {{- include "iapmesh.override" (list $record ($own.annotations | default dict)) | nindent 4 }}
spec:
  type: {{ $own.type | default "LoadBalancer" }}
  {{- if ne (toString $own.type) "ClusterIP" }}
  externalTrafficPolicy: Local # the --cidr of a key needs the address of the other node
  {{- end }}
  {{- include "iapmesh.loadBalancer" $own | nindent 2 }}
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: {{ $pod }}}
  ports:
    - {name: mesh, port: 7443}
    - {name: gossip, port: 7946}
    - {name: gossip-udp, port: 7946, protocol: UDP}
    {{- if has "proxy" $group.Values.roles }}
    - {name: https, port: 443}
    {{- end }}
{{- end }}
{{- end }}
{{- if and (has "proxy" .Values.roles) (not .Values.dialOut) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "iapmesh.objectLabels" . | nindent 4 }}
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
  {{- include "iapmesh.loadBalancer" .Values.service | nindent 2 }}
  selector: {{- include "iapmesh.labels" . | nindent 4 }}
  ports:
    - {name: https, port: 443, targetPort: proxy}
    {{- if (.Values.acme).enabled }}
    - {name: http, port: 80, targetPort: http}
    {{- end }}
    {{- if (.Values.devices).enabled }}
    - {name: device, port: 8444, targetPort: device}
    {{- end }}
{{- end }}
{{- if (.Values.console).enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-console
  labels: {{- include "iapmesh.objectLabels" . | nindent 4 }}
  {{- with .Values.console.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.console.serviceType | default "ClusterIP" }}
  {{- include "iapmesh.loadBalancer" .Values.console | nindent 2 }}
  selector: {{- include "iapmesh.labels" . | nindent 4 }}
  ports:
    - {name: https, port: 8443, targetPort: console}
{{- end }}
{{- end }}

{{/* Sets both annotations, because external-dns before 0.22 reads the "alpha" prefix. */}}
{{- define "iapmesh.externalDNS" -}}
external-dns.kubernetes.io/hostname: {{ . }}
external-dns.kubernetes.io/ttl: "30"
external-dns.alpha.kubernetes.io/hostname: {{ . }}
external-dns.alpha.kubernetes.io/ttl: "30"
{{- end }}
