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

{{/*
The driver's probes. Takes the address to ask. A driver that has never been ready is not restarted, so a controller
waits for its sheep without a growing back-off.
*/}}
{{- define "sheepdog.probes" -}}
startupProbe: {httpGet: {{ toJson . }}, timeoutSeconds: 6, periodSeconds: 5, failureThreshold: 1000000}
livenessProbe: {httpGet: {{ toJson . }}, timeoutSeconds: 6, periodSeconds: 10, failureThreshold: 3, terminationGracePeriodSeconds: 5}
{{- end }}

{{/* The sidecar that answers those probes. Takes the root context, the address to listen on, and its user. */}}
{{- define "sheepdog.prober" -}}
{{- $sidecars := (index . 0).Values.sidecars -}}
{{- /* --reuse-values also keeps the defaults of the former chart, and those of release 1.2 have no such sidecar. */}}
{{- if not (and $sidecars.livenessprobe (index . 0).Values.node.probePort) }}
{{- fail "livenessProbes needs sidecars.livenessprobe and node.probePort; upgrade with --reset-then-reuse-values" }}
{{- end -}}
- name: livenessprobe
  image: {{ printf "%s/livenessprobe:%s" $sidecars.registry $sidecars.livenessprobe | quote }}
  args:
    - --csi-address=/csi/csi.sock
    - --probe-timeout=5s
    - {{ print "--http-endpoint=" (index . 1) | quote }}
  securityContext:
    runAsUser: {{ index . 2 }}
    {{- include "sheepdog.unprivileged" . | nindent 4 }}
  volumeMounts:
    - {name: socket, mountPath: /csi}
{{- end }}
