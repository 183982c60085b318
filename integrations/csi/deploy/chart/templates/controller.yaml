{{- $own := .Values.controller }}
{{- if and $own.certificateSecret (not $own.addresses) }}
{{- fail "controller.certificateSecret needs controller.addresses" }}
{{- end }}
{{- $sidecars := dict "provisioner" (list "--extra-create-metadata" "--default-fstype=ext4") "attacher" (list "--default-fstype=ext4") "resizer" (list "--handle-volume-inuse-error=false") }}
{{- if .Values.snapshots.enabled }}
{{- $_ := set $sidecars "snapshotter" list }}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sheepdog-csi-controller
  namespace: {{ .Release.Namespace }}
spec:
  replicas: {{ $own.replicas }}
  selector:
    matchLabels:
      {{- include "sheepdog.labels" "controller" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "sheepdog.labels" "controller" | nindent 8 }}
    spec:
      serviceAccountName: sheepdog-csi-controller
      priorityClassName: system-cluster-critical
      {{- include "sheepdog.placement" (list . $own) | nindent 6 }}
      # A controller on another node must be there to fence a node that fails.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "sheepdog.labels" "controller" | nindent 20 }}
      # Only its owner can use the driver's socket, so all containers have the same user.
      securityContext:
        runAsUser: {{ if $own.addresses }}65532{{ else }}0{{ end }}
        runAsNonRoot: {{ not (empty $own.addresses) }}
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: driver
          image: {{ include "sheepdog.image" . }}
          args:
            - sheepdog-csi
            - controller
            - --endpoint=/csi/csi.sock
            {{- range $own.addresses | default (list (print "unix:" .Values.sheep.socket)) }}
            - {{ print "--sheep=" . | quote }}
            {{- end }}
            {{- if $own.certificateSecret }}
            - --certificate=/certificate/admin.pem
            {{- end }}
          resources: {{ toJson $own.resources }}
          securityContext:
            {{- if $own.addresses }}
            {{- include "sheepdog.unprivileged" . | nindent 12 }}
            {{- else }}
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [DAC_OVERRIDE]}  # the sheep's user owns its socket
            {{- end }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            {{- if $own.certificateSecret }}
            - {name: certificate, mountPath: /certificate, readOnly: true}
            {{- else if not $own.addresses }}
            - {name: sheep, mountPath: {{ dir .Values.sheep.socket | quote }}, readOnly: true}
            {{- end }}
        {{- range $name, $arguments := $sidecars }}
        - name: {{ $name }}
          image: {{ printf "%s/csi-%s:%s" $.Values.sidecars.registry $name (index $.Values.sidecars $name) | quote }}
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=90s
            - --leader-election
            - --leader-election-namespace={{ $.Release.Namespace }}
            {{- range $arguments }}
            - {{ . }}
            {{- end }}
          securityContext:
            {{- include "sheepdog.unprivileged" . | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
      volumes:
        - {name: socket, emptyDir: {}}
        {{- if $own.certificateSecret }}
        - {name: certificate, secret: {secretName: {{ quote $own.certificateSecret }}}}
        {{- else if not $own.addresses }}
        - {name: sheep, hostPath: {path: {{ dir .Values.sheep.socket | quote }}, type: Directory}}
        {{- end }}
