---
# Source: sheepdog-csi/templates/rbac.yaml
# Only the sidecars of the controller use the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: sheepdog-csi-controller
  namespace: kube-system
---
# Source: sheepdog-csi/templates/driver.yaml
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: "sheepdog"
  annotations:
    storageclass.kubernetes.io/is-default-class: "false"
provisioner: csi.sheepdog
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: Immediate

---
# Source: sheepdog-csi/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sheepdog-csi-controller
rules:
  - {apiGroups: [""], resources: [nodes, pods], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes, volumeattributesclasses]
    verbs: [get, list, watch]
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update]}
  - apiGroups: [snapshot.storage.k8s.io, groupsnapshot.storage.k8s.io]
    resources: [volumesnapshotclasses, volumegroupsnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io, groupsnapshot.storage.k8s.io]
    resources:
      - volumesnapshotcontents
      - volumesnapshotcontents/status
      - volumegroupsnapshotcontents
      - volumegroupsnapshotcontents/status
    verbs: [get, list, watch, update, patch]
---
# Source: sheepdog-csi/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: sheepdog-csi-controller
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: sheepdog-csi-controller}
subjects:
  - kind: ServiceAccount
    name: sheepdog-csi-controller
    namespace: kube-system
---
# Source: sheepdog-csi/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: sheepdog-csi-controller
  namespace: kube-system
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
  - {apiGroups: [""], resources: [secrets], verbs: [get]}
---
# Source: sheepdog-csi/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: sheepdog-csi-controller
  namespace: kube-system
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: sheepdog-csi-controller}
subjects:
  - kind: ServiceAccount
    name: sheepdog-csi-controller
    namespace: kube-system

---
# Source: sheepdog-csi/templates/node.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: sheepdog-csi-node
  namespace: kube-system
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: sheepdog-csi
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        app.kubernetes.io/name: sheepdog-csi
        app.kubernetes.io/component: node
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      # The kernel configures NBD devices only for the host's network namespace.
      hostNetwork: true
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"operator":"Exists"}]
      containers:
        - name: driver
          image: "sheepdog:1.5.0-1"
          args:
            - sheepdog-csi
            - node
            - --endpoint=/csi/csi.sock
            - "--sheep=unix:/var/lib/sheepdog/sock"
            - "--nbd=unix:/run/sheepdog/nbd.sock"
            - "--nbd=127.0.0.1:10809"
          resources: {"requests":{"cpu":"10m","memory":"128Mi"}}
          startupProbe: {httpGet: {"host":"127.0.0.1","path":"/healthz","port":29861}, timeoutSeconds: 6, periodSeconds: 5, failureThreshold: 1000000}
          livenessProbe: {httpGet: {"host":"127.0.0.1","path":"/healthz","port":29861}, timeoutSeconds: 6, periodSeconds: 10, failureThreshold: 3, terminationGracePeriodSeconds: 5}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: kubelet, mountPath: "/var/lib/kubelet", mountPropagation: Bidirectional}
            - {name: devices, mountPath: /dev}
            - {name: sys, mountPath: /sys}
            - {name: modules, mountPath: /lib/modules, readOnly: true}
            - {name: mappings, mountPath: /run/sheepdog-map}
            # Without this, mount takes SELinux for disabled, and drops the option "context".
            - {name: selinux, mountPath: /etc/selinux, readOnly: true}
            - {name: sheep-0, mountPath: "/var/lib/sheepdog", readOnly: true}
            - {name: sheep-1, mountPath: "/run/sheepdog", readOnly: true}
        - name: registrar
          image: "registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.17.0"
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=30s  # with the default of 1 s, it exits and backs off while the node is busy
            - "--kubelet-registration-path=/var/lib/kubelet/plugins/csi.sheepdog/csi.sock"
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
        - name: livenessprobe
          image: "registry.k8s.io/sig-storage/livenessprobe:v2.19.0"
          args:
            - --csi-address=/csi/csi.sock
            - --probe-timeout=5s
            - "--http-endpoint=127.0.0.1:29861"
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /csi}
      volumes:
        - {name: socket, hostPath: {path: "/var/lib/kubelet/plugins/csi.sheepdog", type: DirectoryOrCreate}}
        - {name: registration, hostPath: {path: "/var/lib/kubelet/plugins_registry", type: Directory}}
        - {name: kubelet, hostPath: {path: "/var/lib/kubelet", type: Directory}}
        - {name: devices, hostPath: {path: /dev, type: Directory}}
        - {name: sys, hostPath: {path: /sys, type: Directory}}
        - {name: modules, hostPath: {path: /lib/modules}}
        - {name: mappings, hostPath: {path: /run/sheepdog-map, type: DirectoryOrCreate}}
        - {name: selinux, hostPath: {path: /etc/selinux, type: DirectoryOrCreate}}
        - {name: sheep-0, hostPath: {path: "/var/lib/sheepdog", type: Directory}}
        - {name: sheep-1, hostPath: {path: "/run/sheepdog", type: DirectoryOrCreate}}

---
# Source: sheepdog-csi/templates/controller.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sheepdog-csi-controller
  namespace: kube-system
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: sheepdog-csi
      app.kubernetes.io/component: controller
  template:
    metadata:
      labels:
        app.kubernetes.io/name: sheepdog-csi
        app.kubernetes.io/component: controller
    spec:
      serviceAccountName: sheepdog-csi-controller
      priorityClassName: system-cluster-critical
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: []
      # A controller on another node must be there to fence a node that fails.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: sheepdog-csi
                    app.kubernetes.io/component: controller
      # Only its owner can use the driver's socket, so all containers have the same user.
      securityContext:
        runAsUser: 0
        runAsNonRoot: false
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: driver
          image: "sheepdog:1.5.0-1"
          args:
            - sheepdog-csi
            - controller
            - --endpoint=/csi/csi.sock
            - "--sheep=unix:/var/lib/sheepdog/sock"
          resources: {"requests":{"cpu":"10m","memory":"64Mi"}}
          startupProbe: {httpGet: {"path":"/healthz","port":9808}, timeoutSeconds: 6, periodSeconds: 5, failureThreshold: 1000000}
          livenessProbe: {httpGet: {"path":"/healthz","port":9808}, timeoutSeconds: 6, periodSeconds: 10, failureThreshold: 3, terminationGracePeriodSeconds: 5}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [DAC_OVERRIDE]}  # the sheep's user owns its socket
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: sheep, mountPath: "/var/lib/sheepdog", readOnly: true}
        - name: attacher
          image: "registry.k8s.io/sig-storage/csi-attacher:v4.12.0"
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=90s
            - --leader-election
            - --leader-election-namespace=kube-system
            - --default-fstype=ext4
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: provisioner
          image: "registry.k8s.io/sig-storage/csi-provisioner:v6.3.0"
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=90s
            - --leader-election
            - --leader-election-namespace=kube-system
            - --extra-create-metadata
            - --default-fstype=ext4
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: resizer
          image: "registry.k8s.io/sig-storage/csi-resizer:v2.2.1"
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=90s
            - --leader-election
            - --leader-election-namespace=kube-system
            - --handle-volume-inuse-error=false
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: snapshotter
          image: "registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0"
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=90s
            - --leader-election
            - --leader-election-namespace=kube-system
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: livenessprobe
          image: "registry.k8s.io/sig-storage/livenessprobe:v2.19.0"
          args:
            - --csi-address=/csi/csi.sock
            - --probe-timeout=5s
            - "--http-endpoint=:9808"
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /csi}
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: sheep, hostPath: {path: "/var/lib/sheepdog", type: Directory}}

---
# Source: sheepdog-csi/templates/driver.yaml
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.sheepdog
spec:
  attachRequired: true
  fsGroupPolicy: ReadWriteOnceWithFSType
  seLinuxMount: true
  storageCapacity: false
  volumeLifecycleModes: [Persistent]
