# The project's image, which packaging/make-image builds. The default is its name in the archive, with revision 1.
image: ""
imagePullSecrets: []

# The sheep on each Kubernetes node. The defaults fit 'sheep init' and 'sheep join'.
sheep:
  socket: /var/lib/sheepdog/sock
  # The first address that answers is used.
  nbd: ["unix:/run/sheepdog/nbd.sock", "127.0.0.1:10809"]

controller:
  replicas: 2
  # By default a controller uses the socket of its node's sheep. With addresses it needs no local sheep, and fails over.
  addresses: []
  # For those addresses: a Secret in the release's namespace with an administrator's certificate as admin.pem.
  certificateSecret: ""
  # Lets the provisioner read passphrases from Secrets of all namespaces, and not only from those of the release's.
  secretsInAllNamespaces: false
  nodeSelector: {}
  tolerations: []
  resources:
    requests: {cpu: 10m, memory: 64Mi}

node:
  kubeletDirectory: /var/lib/kubelet
  nodeSelector: {}
  tolerations: [{operator: Exists}]
  # Each staged volume has a mapper in this container, so a memory limit also limits the number of volumes.
  resources:
    requests: {cpu: 10m, memory: 128Mi}

storageClass:
  # An empty name makes no class.
  name: sheepdog
  default: false
  reclaimPolicy: Delete
  parameters: {}

# Needs the snapshot controller and its CRDs. The chart makes the classes whose CRDs exist.
snapshots:
  enabled: true
  className: sheepdog

sidecars:
  registry: registry.k8s.io/sig-storage
  provisioner: v6.3.0
  attacher: v4.12.0
  resizer: v2.2.1
  snapshotter: v8.6.0
  node-driver-registrar: v2.17.0
