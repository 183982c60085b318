# Alert rules for Prometheus. Sheep of one cluster are the targets of one job (docs/monitoring.md).
#
# The first two groups repeat what "dog cluster health" says: each of its rows that is not healthy has a rule.
# Any sheep that is scraped tells, so one is enough. The last group is about single sheep.
groups:
  - name: sheepdog-broken
    rules:
      - alert: SheepdogWaiting
        expr: max by (job) (sheepdog_problems{about="waiting"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The cluster {{ $labels.job }} waits for sheep that are not there
          description: Start them. If they are lost for good, "dog cluster recover force" goes on without them.
      - alert: SheepdogUnformatted
        expr: max by (job) (sheepdog_problems{about="unformatted"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The cluster {{ $labels.job }} is not formatted
          description: It serves nothing before "dog cluster format".
      - alert: SheepdogOutside
        expr: max by (job) (sheepdog_problems{about="outside"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A sheep of {{ $labels.job }} takes no part in the cluster
          description: '"dog cluster health" names it, and "dog cluster driver -a ADDRESS" says what it knows.'
      - alert: SheepdogVolumesUnavailable
        expr: max by (job) (sheepdog_problems{about="unavailable"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Nobody can read some volumes of {{ $labels.job }} until sheep that are away come back
          description: '"dog cluster health" names the volumes and the sheep.'
      - alert: SheepdogVolumesLost
        expr: max by (job) (sheepdog_problems{about="lost"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Volumes of {{ $labels.job }} are lost
          description: '"dog cluster health" names them. Restore them from a backup, or delete them.'

  - name: sheepdog-degraded
    rules:
      - alert: SheepdogSilent
        expr: max by (job) (sheepdog_problems{about="silent"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: A member of {{ $labels.job }} does not answer
          description: Look at its host. If the cluster counts it out, the others copy what it had.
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
          description: Start the nodes that are gone.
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
          summary: Volumes of {{ $labels.job }} have fewer copies than they should
          description: Start sheep on more hosts.
      - alert: SheepdogRecovery
        expr: max by (job) (sheepdog_problems{about="recovery"}) > 0
        labels: { severity: info }
        annotations:
          summary: '{{ $labels.job }} recovers'
          description: It ends by itself; "dog cluster health" says when.
      - alert: SheepdogObjectsMissing
        expr: max by (job) (sheepdog_problems{about="missing"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Copies are missing in {{ $labels.job }}, and nothing brings them back
          description: Recovery is switched off, or no member has them. "dog cluster health" says which.
      - alert: SheepdogDiskFailed
        expr: max by (job) (sheepdog_problems{about="disk"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} disks of {{ $labels.job }} were taken out'
          description: '"dog cluster health" names them. Replace them, then "dog node md plug".'
      - alert: SheepdogDiskFull
        expr: max by (job) (sheepdog_problems{about="space"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} disks of {{ $labels.job }} have less than a tenth of their room left'
          description: Add disks or hosts, or delete snapshots.
      - alert: SheepdogVoters
        expr: max by (job) (sheepdog_problems{about="voter"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The Raft voters of {{ $labels.job }} are not all there, or too few
          description: '"dog cluster health" says how to change that.'
      - alert: SheepdogCertificate
        expr: max by (job) (sheepdog_problems{about="certificate"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Certificates of {{ $labels.job }} run out, or have
          description: '"dog cluster health" names them, and the command that renews them.'
      - alert: SheepdogSchedule
        expr: max by (job) (sheepdog_problems{about="schedule"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Snapshots or commands that are scheduled in {{ $labels.job }} fail
          description: '"dog vdi schedule list" says which, and why.'
      - alert: SheepdogClocks
        expr: max by (job) (sheepdog_problems{about="clock"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The clocks of hosts in {{ $labels.job }} differ
          description: Let all be set by NTP.

  - name: sheepdog-sheep
    rules:
      - alert: SheepdogDown
        expr: up == 0 and on (job) group by (job) (last_over_time(sheepdog_serving[1d]))
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} of {{ $labels.job }} cannot be scraped'
          description: The sheep has ended, or its host is gone. Where all have, nobody else can tell.
      - alert: SheepdogStalled
        expr: sheepdog_measurements_stale == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: A disk or the cluster driver of {{ $labels.instance }} does not answer
          description: Its log names what hangs.
      - alert: SheepdogCorrupt
        expr: sheepdog_scrub_unrepairable > 0
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} has {{ $value }} corrupt objects of which nobody has a good copy'
          description: '"dog node scrub status" names them.'
      - alert: SheepdogLoopDelay
        expr: histogram_quantile(0.99, rate(sheepdog_loop_delay_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} is overloaded: requests wait for {{ $value | humanizeDuration }}'
          description: Its log names what keeps it. Else its host has too little CPU for it.
