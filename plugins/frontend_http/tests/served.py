"""The service with its port, over hypervolumes in memory, for clients that block."""

from __future__ import annotations

import threading
from functools import cache, partial

import anyio

from sheepdog.api import HttpUser
from sheepdog.builtin.tcp import TcpTransport
from sheepdog.contracts.frontend import FrontEndContext
from sheepdog.model.http_users import VOLUME_BYTES, VOLUME_NAME, pack_users
from sheepdog.testing.fakes.hypervolumes import MemoryHypervolumes
from sheepdog.testing.fakes.volumes import MemoryVolumes
from sheepdog.testing.kits.frontend import make_context
from sheepdog_frontend_http import sheepdog_frontend

ALICE = HttpUser("alice", "ALICEKEY", "alice's secret")
READER = HttpUser("reader", "READERKEY", "another secret", read_only=True)


@cache
def _sdk():
    """One session for all clients, because each session reads the SDK's description of S3 again."""
    import boto3

    return boto3.session.Session()


class Service:
    """One front end in a thread of its own."""

    def __init__(self, options="swift,s3", hypervolumes=None, users=(ALICE, READER)):
        self.hypervolumes = hypervolumes or MemoryHypervolumes()
        self.volumes = MemoryVolumes()
        self.users(*users)
        self.addresses = ()
        self._options = f"host=127.0.0.1,port=0,{options}"
        self._started = threading.Event()
        self._thread = threading.Thread(target=lambda: anyio.run(self._run), daemon=True)
        self._error = None

    def users(self, *users):
        if not any(info.name == VOLUME_NAME for info in self.volumes._contents and anyio.run(self.volumes.list)):
            self.volumes.create(VOLUME_NAME, VOLUME_BYTES)
        content = self.volumes._find(VOLUME_NAME, None)
        packed = pack_users(list(users))
        content.objects[0] = bytearray(packed.ljust(VOLUME_BYTES, b"\0"))

    async def _run(self):
        """Until it is told to stop."""
        self._stop = anyio.Event()
        self._loop_token = anyio.lowlevel.current_token()
        transport = TcpTransport()
        context = make_context(self.volumes, transport)
        context = FrontEndContext(context.services, context.volumes, hypervolumes=self.hypervolumes)
        front_end = sheepdog_frontend(self._options)
        try:
            async with anyio.create_task_group() as group:
                self.addresses = await group.start(partial(front_end.serve, context))
                self._started.set()
                await self._stop.wait()
                group.cancel_scope.cancel()
        except BaseExceptionGroup as group:
            self._error = group.exceptions[0]
            raise self._error from None
        finally:
            self._started.set()

    def run_here(self):
        """Serves in this thread. Only for what ends by itself."""
        anyio.run(self._run)

    def call(self, function):
        """Returns ``function()`` from the service's thread, so that the storage does not change meanwhile."""
        return anyio.from_thread.run_sync(function, token=self._loop_token)

    def __enter__(self):
        self._thread.start()
        assert self._started.wait(20)
        assert self._error is None, self._error
        return self

    def __exit__(self, *_):
        self.call(self._stop.set)
        self._thread.join(20)
        assert not self._thread.is_alive()

    @property
    def url(self):
        return f"http://{self.addresses[0]}"

    def s3(self, user=ALICE, *, scheme="http", verify=None, **config):
        """A client of the SDK that looks for nothing anywhere."""
        from botocore.config import Config

        return _sdk().client(
            "s3", endpoint_url=f"{scheme}://{self.addresses[0]}", verify=verify, region_name="us-east-1",
            aws_access_key_id=user.access_key, aws_secret_access_key=user.secret,
            config=Config(s3={"addressing_style": "path"}, retries={"max_attempts": 1}, **config),
        )  # fmt: skip
