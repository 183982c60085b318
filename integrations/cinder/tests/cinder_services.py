"""Cinder's real scheduler and volume service in one process, on SQLite and the in-process transport.

Usage: cinder_services.py DIRECTORY NODES CERTIFICATE. It reads the name of a scenario from each line of stdin, runs it,
and prints one line of JSON: null, or the traceback. It is a program of its own because cinder-volume runs under
eventlet, which patches the whole process.
"""

from cinder import monkey_patch

monkey_patch.patch()

import json  # noqa: E402  as the following ones: only after the patch
import sys  # noqa: E402
import traceback  # noqa: E402
from pathlib import Path  # noqa: E402

from cinder import objects  # noqa: E402

objects.register_all()

from cinder import context, coordination, privsep, rpc, service  # noqa: E402
from cinder.common import config  # noqa: E402
from cinder.db import migration  # noqa: E402
from eventlet import tpool  # noqa: E402
from oslo_log import log  # noqa: E402

CONFIGURATION = """
[DEFAULT]
transport_url = fake:/
state_path = {directory}
log_file = {directory}/cinder.log
use_stderr = false
host = test
enabled_backends = sheep
auth_strategy = noauth
glance_api_servers = http://127.0.0.1:9
image_conversion_dir = {directory}/conversion
quota_volumes = -1
quota_snapshots = -1
quota_groups = -1
report_interval = 5
service_down_time = 3600
rpc_response_timeout = 300

[database]
connection = sqlite:///{directory}/cinder.sqlite
sqlite_synchronous = false

[oslo_concurrency]
lock_path = {directory}

[oslo_messaging_notifications]
driver = noop

[sheep]
volume_driver = sheepdog_cinder.driver.SheepdogDriver
sheepdog_nodes = {nodes}
sheepdog_certificate = {certificate}
max_over_subscription_ratio = 1000
"""


def main(directory, nodes, certificate):
    """Starts the services, and runs scenarios until stdin ends."""
    path = Path(directory, "cinder.conf")
    path.write_text(CONFIGURATION.format(directory=directory, nodes=nodes, certificate=certificate))
    config.CONF(["--config-file", str(path)], project="cinder")
    log.setup(config.CONF, "cinder")
    privsep.sys_admin_pctxt.set_client_mode(False)  # it only inspects our own files, which needs no helper with sudo
    migration.db_sync()
    rpc.init(config.CONF)
    coordination.COORDINATOR.start()
    service.Service.create(binary="cinder-scheduler").start()
    volumes = service.Service.create(host="test@sheep", service_name="sheep", binary="cinder-volume", coordination=True)
    volumes.start()

    import cinder_scenarios

    admin = context.RequestContext("user", "project", is_admin=True, roles=["admin", "member", "reader"])
    cloud = cinder_scenarios.Cloud(admin, volumes.manager.driver, directory)
    while name := tpool.execute(sys.stdin.readline).strip():
        try:
            failure = getattr(cinder_scenarios, name)(cloud)
        except BaseException:
            failure = traceback.format_exc()
        sys.stdout.write(json.dumps(failure) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main(*sys.argv[1:])
