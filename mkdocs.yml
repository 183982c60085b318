# The manual as a site: `mkdocs build --strict` writes it to build/site, and `mkdocs serve` shows it.
#
# Every page must also read well as plain Markdown on a forge. So a diagram is a text block or an SVG file, and pages
# use only tables and fenced code beyond standard Markdown. Neither the build nor the site loads from another host.

site_name: Sheepdog
site_description: A distributed block store for virtual machines
site_dir: build/site
use_directory_urls: false  # the site also works from the file system
strict: true

theme:
  name: readthedocs
  highlightjs: false  # it would be loaded from another host
  navigation_depth: 4
  collapse_navigation: false

markdown_extensions: [sane_lists]  # a numbered list starts at its first number, as on a forge
extra_css: [site.css]
hooks: [tools/docsite.py]  # adds README.md, CHANGELOG.md, CONTRIBUTING.md and the command reference
watch: [README.md, CHANGELOG.md, CONTRIBUTING.md]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Overview: index.md
  - Contents: manual.md
  - Start:
      - Getting started: getting-started.md
      - Runbooks: runbooks.md
      - Troubleshoot: troubleshooting.md
  - Cluster:
      - Size a cluster: sizing.md
      - Prepare and reinstall hosts: hosts.md
      - Packages: packaging.md
      - Configure a node: sheep.md
      - Cluster drivers: cluster-drivers.md
      - Maintenance: maintenance.md
      - Disks and outages: disks.md
      - Census: census.md
      - Jobs: jobs.md
      - Upgrade: upgrade.md
      - Monitoring: monitoring.md
      - Web page: web.md
  - Volumes:
      - Manage volumes: volumes.md
      - Moves and disk classes: move.md
      - Trash: trash.md
      - Write-back caching: write-back.md
      - Backups: backup.md
      - Mirrors: mirror.md
      - Changed blocks: changed-blocks.md
  - Clients:
      - NBD: nbd.md
      - NVMe over TCP: nvme.md
      - Block devices: map.md
      - Attachments: attachments.md
      - libvirt: libvirt.md
      - Kubernetes: kubernetes.md
      - Proxmox VE: proxmox.md
      - OpenStack: openstack.md
      - Files: mount.md
      - S3 and Swift: http.md
  - Security:
      - Threats and local access: security.md
      - TLS: tls.md
      - Encryption: encryption.md
      - Tenants: tenants.md
  - Programming:
      - Python: management-api.md
      - REST: rest.md
      - Plugins: plugins.md
      - Modules: modules.md
  - Behaviour:
      - Durability: durability.md
      - Faults and recovery: faults.md
      - Thin clusters: thin.md
      - Checksums and scrub: scrub.md
      - Damaged files: damaged-files.md
      - Performance: performance.md
      - Compatibility: compatibility.md
      - Changes: changelog.md
      - Glossary: glossary.md
  - Reference:
      - Options of sheep: reference/sheep.md
      - Node configuration: reference/configuration.md
      - Resources of a node: reference/resources.md
      - Cluster driver options: reference/cluster-drivers.md
      - Commands of dog: reference/dog.md
      - Conventions of dog: reference/dog-conventions.md
      - Management API: reference/management-api.md
      - NBD server: reference/nbd-server.md
      - S3 and Swift API: reference/object-api.md
      - Wire protocol: reference/wire-protocol.md
      - Data model and placement: reference/data-model.md
      - On-disk formats: reference/on-disk.md
      - Backup repository format: reference/backup-format.md
      - Plugin hooks, helpers and kits: reference/plugins.md
      - Module API: reference/modules.md
      - Plugin API: api.md
  - Internals:
      - Architecture: internals/architecture.md
      - The data path: internals/data-path.md
      - NBD front end: internals/nbd-front-end.md
      - NVMe front end: internals/nvme-front-end.md
      - Object service: internals/object-service.md
      - Write logs and flushing: internals/write-log.md
      - The thin store: internals/thin-store.md
      - Erasure coding: internals/erasure-coding.md
      - Resync and fencing: internals/consistency.md
      - Recovery: internals/recovery.md
      - Metadata and jobs: internals/metadata.md
      - The census: internals/census.md
      - Checksums: internals/checksums.md
      - Disk identity: internals/disk-identity.md
      - Failure detection: internals/failure-detection.md
      - Cluster drivers: internals/cluster-drivers.md
      - Testing: internals/testing.md
      - Benchmarks: internals/benchmarks.md
      - Contributing: contributing.md
