{{- $own := .Values.node }}
{{- $plugin := print $own.kubeletDirectory "/plugins/csi.sheepdog" }}
{{- /* A restarted sheep makes new sockets, so the pod gets their directories. */}}
{{- $directories := list (dir .Values.sheep.socket) }}
{{- range .Values.sheep.nbd }}
{{- if hasPrefix "unix:" . }}
{{- $directories = append $directories (dir (trimPrefix "unix:" .)) | uniq }}
{{- end }}
{{- end -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: sheepdog-csi-node
  namespace: {{ .Release.Namespace }}
spec:
  selector:
    matchLabels:
      {{- include "sheepdog.labels" "node" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "sheepdog.labels" "node" | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      # The kernel configures NBD devices only for the host's network namespace.
      hostNetwork: true
      {{- include "sheepdog.placement" (list . $own) | nindent 6 }}
      containers:
        - name: driver
          image: {{ include "sheepdog.image" . }}
          args:
            - sheepdog-csi
            - node
            - --endpoint=/csi/csi.sock
            - {{ print "--sheep=unix:" .Values.sheep.socket | quote }}
            {{- range .Values.sheep.nbd }}
            - {{ print "--nbd=" . | quote }}
            {{- end }}
            {{- if .Values.storageCapacity }}
            - --topology
            {{- end }}
          resources: {{ toJson $own.resources }}
          {{- if .Values.livenessProbes }}
          {{- include "sheepdog.probes" (dict "path" "/healthz" "host" "127.0.0.1" "port" (int $own.probePort)) | nindent 10 }}
          {{- end }}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: kubelet, mountPath: {{ quote $own.kubeletDirectory }}, mountPropagation: Bidirectional}
            - {name: devices, mountPath: /dev}
            - {name: sys, mountPath: /sys}
            - {name: modules, mountPath: /lib/modules, readOnly: true}
            - {name: mappings, mountPath: /run/sheepdog-map}
            {{- if $own.seLinuxMount }}
            # Without this, mount takes SELinux for disabled, and drops the option "context".
            - {name: selinux, mountPath: /etc/selinux, readOnly: true}
            {{- end }}
            {{- range $number, $path := $directories }}
            - {name: sheep-{{ $number }}, mountPath: {{ quote $path }}, readOnly: true}
            {{- end }}
        - name: registrar
          image: {{ printf "%s/csi-node-driver-registrar:%s" .Values.sidecars.registry (index .Values.sidecars "node-driver-registrar") | quote }}
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=30s  # with the default of 1 s, it exits and backs off while the node is busy
            - {{ print "--kubelet-registration-path=" $plugin "/csi.sock" | quote }}
          securityContext:
            runAsUser: 0
            {{- include "sheepdog.unprivileged" . | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
        {{- if .Values.livenessProbes }}
        {{- include "sheepdog.prober" (list . (printf "127.0.0.1:%d" (int $own.probePort)) 0) | nindent 8 }}
        {{- end }}
      volumes:
        - {name: socket, hostPath: {path: {{ quote $plugin }}, type: DirectoryOrCreate}}
        - {name: registration, hostPath: {path: {{ print $own.kubeletDirectory "/plugins_registry" | quote }}, type: Directory}}
        - {name: kubelet, hostPath: {path: {{ quote $own.kubeletDirectory }}, type: Directory}}
        - {name: devices, hostPath: {path: /dev, type: Directory}}
        - {name: sys, hostPath: {path: /sys, type: Directory}}
        - {name: modules, hostPath: {path: /lib/modules}}
        - {name: mappings, hostPath: {path: /run/sheepdog-map, type: DirectoryOrCreate}}
        {{- if $own.seLinuxMount }}
        - {name: selinux, hostPath: {path: /etc/selinux, type: DirectoryOrCreate}}
        {{- end }}
        {{- range $number, $path := $directories }}
        - {name: sheep-{{ $number }}, hostPath: {path: {{ quote $path }}, type: {{ ternary "Directory" "DirectoryOrCreate" (eq $number 0) }}}}
        {{- end }}
