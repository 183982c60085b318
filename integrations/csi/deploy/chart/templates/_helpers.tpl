{{- define "sheepdog.image" -}}
{{ .Values.image | default (printf "sheepdog:%s-1" .Chart.AppVersion) | quote }}
{{- end }}

{{- define "sheepdog.labels" -}}
app.kubernetes.io/name: sheepdog-csi
app.kubernetes.io/component: {{ . }}
{{- end }}

{{/* Where a pod may run, and how it gets its images. Takes the root context and the values of its component. */}}
{{- define "sheepdog.placement" -}}
{{- $root := index . 0 }}
{{- $own := index . 1 -}}
nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") $own.nodeSelector | toJson }}
tolerations: {{ toJson $own.tolerations }}
{{- with $root.Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "sheepdog.unprivileged" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}
