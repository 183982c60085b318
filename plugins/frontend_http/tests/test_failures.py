"""Sheep die and come back, and clients that try again notice nothing else."""

from __future__ import annotations

import random
import threading
import time

import pytest
from botocore.exceptions import BotoCoreError, ClientError

from sheepdog.testing.processes.cluster import SheepCluster, wait_until

from .test_clients import Service

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.matrix]

MiB = 1024 * 1024
DEADLINE_S = 90


def test_clients_that_try_again_go_on():
    """One of three sheep is killed under load and started again: what was acknowledged is there through each of them,
    each object is one of its versions, and nothing of what broke off is left. So it is after a stop of all of them."""
    with SheepCluster(3, copies=2, options=("-r", "host=127.0.0.1,port=0,s3")) as cluster:
        cluster.format()
        service = Service(cluster)
        clients = [service.s3(index, retries={"max_attempts": 1}, read_timeout=30) for index in range(3)]
        clients[0].create_bucket(Bucket="box")
        acknowledged = {}
        errors = []
        steps = [0, 0, 0]  # that each client has begun
        stop = threading.Event()

        def work(number):
            rng = random.Random(number)
            gateway = number
            while not stop.is_set():
                steps[number] += 1
                key, size = f"{number}-{rng.randrange(4)}", rng.choice((10, 100_000, 9 * MiB))
                data = bytes([steps[number] % 251]) * size
                began = time.monotonic()
                while True:
                    try:
                        clients[gateway].put_object(Bucket="box", Key=key, Body=data)
                        acknowledged[key] = data
                        got = clients[gateway].get_object(Bucket="box", Key=key)["Body"].read()
                        if got != data:
                            errors.append(f"{key}: {len(got)} bytes instead of {size}")
                        break
                    except (BotoCoreError, ClientError) as error:
                        gateway = (gateway + 1) % 3
                        if time.monotonic() - began > DEADLINE_S:
                            errors.append(f"{key}: {error}")
                            return

        def progress():
            """Each client has stored and read three more objects."""
            before = list(steps)
            wait_until(
                lambda: errors or all(now > then + 3 for now, then in zip(steps, before, strict=True)),
                "the clients to go on",
                timeout_s=2 * DEADLINE_S,
            )

        threads = [threading.Thread(target=work, args=(number,)) for number in range(3)]
        for thread in threads:
            thread.start()
        try:
            progress()
            cluster.kill(0)
            progress()
            cluster.wait_members()
            cluster.restart(0)
            service.hosts[0] = service.host(0)
            clients[0] = service.s3(0)
            progress()
        finally:
            stop.set()
            for thread in threads:
                thread.join()

        assert not errors
        cluster.dog("cluster", "shutdown")
        wait_until(lambda: not cluster.live, "all sheep to end")
        for index in range(3):
            cluster.restart(index, wait=False)
        cluster.wait_members()
        service.hosts[:] = [service.host(index) for index in range(3)]
        clients = [service.s3(index) for index in range(3)]
        for client in clients:
            listed = {one["Key"]: one["Size"] for one in client.list_objects_v2(Bucket="box")["Contents"]}
            assert listed == {key: len(data) for key, data in acknowledged.items()}
        for key, data in acknowledged.items():
            assert clients[0].get_object(Bucket="box", Key=key)["Body"].read() == data
            clients[1].delete_object(Bucket="box", Key=key)
        clients[2].delete_bucket(Bucket="box")
        assert "Traceback" not in cluster.logs()
