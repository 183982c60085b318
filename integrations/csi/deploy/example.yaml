# A claim, and a pod that appends a line to a file on its volume at each start.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: example
spec:
  storageClassName: sheepdog
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: v1
kind: Pod
metadata:
  name: example
spec:
  containers:
    - name: example
      image: busybox:1.37
      command: [sh, -c, "date >>/data/starts; cat /data/starts; df -h /data; exec sleep 86400"]
      volumeMounts:
        - {name: data, mountPath: /data}
  terminationGracePeriodSeconds: 1
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: example}}
