# Alert rules for Prometheus. Sheep of one cluster are the targets of one job (docs/monitoring.md).
#
# The first two groups mirror "dog cluster health": each problem that it can report has a rule.
# Every sheep reports these problems, so scraping one is enough. The last group is about individual sheep.
groups:
  - name: sheepdog-broken
    rules:
      - alert: SheepdogWaiting
        expr: max by (job) (sheepdog_problems{about="waiting"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The cluster {{ $labels.job }} is waiting for absent sheep
          description: Start them. If they are permanently lost, "dog cluster recover force" resumes without them.
      - alert: SheepdogUnformatted
        expr: max by (job) (sheepdog_problems{about="unformatted"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The cluster {{ $labels.job }} is not formatted
          description: It serves no volumes until you run "dog cluster format".
      - alert: SheepdogOutside
        expr: max by (job) (sheepdog_problems{about="outside"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A sheep of {{ $labels.job }} is not a cluster member
          description: '"dog cluster health" names it, and "dog cluster driver -a ADDRESS" shows its view of the cluster.'
      - alert: SheepdogVolumesUnavailable
        expr: max by (job) (sheepdog_problems{about="unavailable"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Some volumes of {{ $labels.job }} are unavailable until absent sheep return
          description: '"dog cluster health" names the volumes and the sheep.'
      - alert: SheepdogVolumesLost
        expr: max by (job) (sheepdog_problems{about="lost"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Volumes of {{ $labels.job }} are lost
          description: '"dog cluster health" names them. Restore them from a backup, or delete them.'
      - alert: SheepdogObjectsUnreadable
        expr: max by (job) (sheepdog_problems{about="unreadable"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Objects of {{ $labels.job }} cannot be read
          description: '"dog cluster census" lists the volumes. Start the nodes that are down, or restore from a backup.'

  - name: sheepdog-degraded
    rules:
      - alert: SheepdogObjectsDegraded
        expr: max by (job) (sheepdog_problems{about="degraded"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Nodes of {{ $labels.job }} lack replicas or shards that they should have
          description: The cluster rebuilds them. "dog cluster census" lists the volumes.
      - alert: SheepdogNoCensus
        expr: max by (job) (sheepdog_problems{about="census"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The redundancy of the data in {{ $labels.job }} is unknown
          description: '"dog cluster health" says why the objects are not counted.'
      - alert: SheepdogJobFailed
        expr: max by (job) (sheepdog_problems{about="job"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A job of {{ $labels.job }} has failed or is stuck
          description: '"dog cluster jobs --all" shows the reason.'
      - alert: SheepdogModule
        expr: max by (job) (sheepdog_problems{about="module"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A module of {{ $labels.job }} is missing, or reports a problem
          description: '"dog cluster health" says which.'
      - alert: SheepdogSilent
        expr: max by (job) (sheepdog_problems{about="silent"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: A member of {{ $labels.job }} does not answer
          description: Check its host. If the cluster removes it, the other nodes rebuild its replicas.
      - alert: SheepdogDataPathBroken
        expr: max by (job) (sheepdog_problems{about="network"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Members of {{ $labels.job }} cannot reach each other on the data path, and I/O waits
          description: '"dog cluster health" names them. Check the network and the firewalls.'
      - alert: SheepdogRequestsStuck
        expr: max by (job) (sheepdog_problems{about="stuck"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Requests in {{ $labels.job }} wait for more than 5 seconds
          description: '"dog cluster health" names the sheep. Look for a slow disk or network.'
      - alert: SheepdogReplicasDiffer
        expr: max by (job) (sheepdog_problems{about="replicas"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Replicas in {{ $labels.job }} may differ, and the resync does not finish
          description: Start the nodes that are down.
      - alert: SheepdogReplicasDamaged
        expr: max by (job) (sheepdog_problems{about="damaged"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The scrub cannot repair damaged replicas in {{ $labels.job }}
          description: '"dog node scrub status" lists the objects, and "dog cluster check" names the volumes.'
      - alert: SheepdogTooFewZones
        expr: max by (job) (sheepdog_problems{about="copies"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Volumes of {{ $labels.job }} have too few replicas
          description: Start sheep on more hosts.
      - alert: SheepdogDiskClass
        expr: max by (job) (sheepdog_problems{about="class"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Some data of {{ $labels.job }} is not on the disks of its class
          description: '"dog cluster health" names the class, and "dog cluster df" shows its zones and its space.'
      - alert: SheepdogRecovery
        expr: max by (job) (sheepdog_problems{about="recovery"}) > 0
        labels: { severity: info }
        annotations:
          summary: '{{ $labels.job }} is recovering'
          description: No action is needed; "dog cluster health" estimates the remaining time.
      - alert: SheepdogHostAwaited
        expr: max by (job) (sheepdog_problems{about="absent"}) > 0
        labels: { severity: warning }
        annotations:
          summary: A host of {{ $labels.job }} is down, and its data is not being rebuilt yet
          description: '"dog cluster health" names it, and says how long its maintenance or grace period lasts.'
      - alert: SheepdogHostSick
        expr: max by (job) (sheepdog_problems{about="sick"}) > 0
        labels: { severity: warning }
        annotations:
          summary: A host of {{ $labels.job }} has stepped aside, and objects have one replica less
          description: '"dog cluster health" names the host, and its slow disk or network.'
      - alert: SheepdogResourcesLow
        expr: max by (job) (sheepdog_problems{about="resources"}) > 0
        labels: { severity: warning }
        annotations:
          summary: A node of {{ $labels.job }} is running out of file descriptors, inodes or space for its own files
          description: '"dog cluster health" names the node and the resource.'
      - alert: SheepdogObjectsMissing
        expr: max by (job) (sheepdog_problems{about="missing"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Replicas are missing in {{ $labels.job }} and are not being recovered
          description: Recovery is disabled, or no member has them. "dog cluster health" says which.
      - alert: SheepdogDiskFailed
        expr: max by (job) (sheepdog_problems{about="disk"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: 'Failed disks in {{ $labels.job }}: {{ $value }}'
          description: '"dog cluster health" names their drives. Replace each with "dog node md replace".'
      - alert: SheepdogDiskFull
        expr: max by (job) (sheepdog_problems{about="space"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: 'Disks with less than 10 % free space in {{ $labels.job }}: {{ $value }}'
          description: Add disks or hosts, or delete snapshots.
      - alert: SheepdogVoters
        expr: max by (job) (sheepdog_problems{about="voter"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: A Raft voter of {{ $labels.job }} is down, or there are too few voters
          description: '"dog cluster health" shows the remedy.'
      - alert: SheepdogCertificate
        expr: max by (job) (sheepdog_problems{about="certificate"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Certificates of {{ $labels.job }} expire soon or have expired
          description: '"dog cluster health" names them, and the command that renews them.'
      - alert: SheepdogSchedule
        expr: max by (job) (sheepdog_problems{about="schedule"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Scheduled snapshots or commands are failing in {{ $labels.job }}
          description: '"dog vdi schedule list" says which, and why.'
      - alert: SheepdogMetadataFull
        expr: max by (job) (sheepdog_problems{about="metadata"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The settings or the volume ids of {{ $labels.job }} are more than 80 % used
          description: '"dog cluster health" says which, and what to do.'
      - alert: SheepdogNameCollision
        expr: max by (job) (sheepdog_problems{about="collision"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The name of a tenant's volume in {{ $labels.job }} also means another volume
          description: '"dog cluster health" names the volume. Rename it.'
      - alert: SheepdogClocks
        expr: max by (job) (sheepdog_problems{about="clock"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The clocks of hosts in {{ $labels.job }} differ
          description: Synchronize all clocks with NTP.

  - name: sheepdog-sheep
    rules:
      - alert: SheepdogDown
        expr: up == 0 and on (job) group by (job) (last_over_time(sheepdog_serving[1d]))
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} of {{ $labels.job }} cannot be scraped'
          description: The sheep has exited, or its host is down. If all sheep are down, only this alert fires.
      - alert: SheepdogStalled
        expr: sheepdog_measurements_stale == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: A disk or the cluster driver of {{ $labels.instance }} does not answer
          description: Its log names the component that is not responding.
      - alert: SheepdogCorrupt
        expr: sheepdog_scrub_unrepairable > 0
        labels: { severity: critical }
        annotations:
          summary: 'Corrupt objects without an intact replica on {{ $labels.instance }}: {{ $value }}'
          description: '"dog node scrub status" names them.'
      - alert: SheepdogLoopDelay
        expr: histogram_quantile(0.99, rate(sheepdog_loop_delay_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} is overloaded: requests wait for {{ $value | humanizeDuration }}'
          description: Its log names what blocks the event loop. Otherwise its host has too little CPU.
