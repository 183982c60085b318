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
  - Tutorial:
      - Getting started: getting-started.md
  - How-to guides:
      - Cluster:
          - Size a cluster: sizing.md
          - Build packages and an image: packaging.md
          - Run a node: sheep.md
          - Choose a cluster driver: cluster-drivers.md
          - Manage disks: disks.md
          - Check that the data is safe: census.md
          - Maintain and remove hosts: maintenance.md
          - Follow and cancel jobs: jobs.md
          - Upgrade a cluster: upgrade.md
          - Use disk classes: disk-classes.md
          - Use a thin cluster: thin.md
          - Monitor a cluster: monitoring.md
          - Use the web page: web.md
          - Manage a cluster from Python: management-api.md
          - Manage a cluster over REST: rest.md
          - Share a cluster between tenants: tenants.md
          - Troubleshoot: troubleshooting.md
      - Volumes:
          - Manage volumes and nodes: dog.md
          - Move and flatten volumes: move.md
          - Run work that needs space: space.md
          - Restore deleted volumes: trash.md
          - Attach volumes by NBD: nbd.md
          - Attach volumes by NVMe over TCP: nvme.md
          - Attach volumes to hosts: attachments.md
          - Map volumes as block devices: map.md
          - Use write-back caching: write-back.md
          - Use libvirt: libvirt.md
          - Use Kubernetes: kubernetes.md
          - Use Proxmox VE: proxmox.md
          - Use OpenStack: openstack.md
          - Mount volumes as files: mount.md
          - Back up volumes: backup.md
          - List changed blocks: changed-blocks.md
          - Mirror volumes: mirror.md
      - Security:
          - Secure a cluster: security.md
          - Manage TLS: tls.md
          - Encrypt volumes: encryption.md
      - Objects and plugins:
          - Serve S3 and Swift: http.md
          - Write a plugin: plugins.md
          - Write a module: modules.md
  - Reference:
      - Commands and options:
          - Options of sheep: reference/sheep.md
          - Node configuration: reference/configuration.md
          - Cluster driver options: reference/cluster-drivers.md
          - Commands of dog: reference/dog.md
          - Conventions of dog: reference/dog-conventions.md
          - Management API: reference/management-api.md
      - Behaviour:
          - Durability: durability.md
          - Behaviour under faults: faults.md
          - Recovery: recovery.md
          - Checksums and scrub: scrub.md
          - Damaged files: damaged-files.md
          - Performance: performance.md
      - Protocols and formats:
          - NBD server: reference/nbd-server.md
          - S3 and Swift API: reference/object-api.md
          - Wire protocol: reference/wire-protocol.md
          - Data model and placement: reference/data-model.md
          - On-disk formats: reference/on-disk.md
          - Backup repository format: reference/backup-format.md
      - Plugins:
          - Plugin hooks, helpers and kits: reference/plugins.md
          - Plugin API: api.md
      - Releases and terms:
          - Compatibility: compatibility.md
          - Changes: changelog.md
          - Glossary: glossary.md
  - Internals:
      - Architecture: architecture.md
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
      - Testing: testing.md
      - Test coverage: requirements.md
      - Contributing: contributing.md
