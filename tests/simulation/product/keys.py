"""Verifying clients of what is stored by key: the attributes of a volume, and the objects of an S3 bucket.

Each client is the only one that uses its keys, and sends one request at a time, each through any host. A request may
fail while the cluster is disturbed. But an answer must be right, also the answer that a key does not exist.
"""

import http.client
import re
from contextlib import closing

from sheepdog.client import volume
from sheepdog.errors import SheepdogError
from sheepdog.model.attribute import ATTRIBUTE_BYTES, Attribute
from sheepdog.model.ids import attribute_oid
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import Quit

from .guests import Actor
from .hosts import S3_PORT
from .system.kernel import Process, kernel, sleep
from .system.network import LOOPBACK

KEYS = ("a", "b", "c")
PATIENCE_S = 20.0


class Unanswered(Exception):
    """The request has failed. A change may have taken effect, or may still."""


class Keys(Actor):
    """A subclass has ``get``, ``put`` and ``delete``. None is the value of a key that does not exist."""

    SIZES = (20, 20, 5000)

    def __init__(self, world, name):
        self.world, self.name, self.random = world, name, world.random(name)
        self.process = Process(world.members()[0], name)
        self._values = {key: {None} for key in KEYS}  # that a read may find
        self._unsure = {key: {} for key in KEYS}  # the values of failed changes, each with the time of its failure
        self._is_stepping = False
        self.begin()

    def step(self):
        key, chance = self.random.choice(KEYS), self.random
        value = f"{key} {next(self.world.numbers)} ".encode().ljust(chance.choice(self.SIZES), b".")
        action = chance.choice((self._read, self._read, self._replace, self._replace, self._create, self._delete))
        try:
            self._exclusively(action, key, value)
        except Unanswered as error:
            if not (self.world.is_disturbed or self.world.damaged or self.world.leaving):
                raise AssertionError(f"{self.name} fails in a healthy cluster: {error}") from None
            sleep(0.5)

    def _exclusively(self, action, *arguments):
        while self._is_stepping:
            sleep(0.02)
        self._is_stepping, self.process.host = True, self.random.choice(self.world.members())
        self.world.log(f"{self.name} on {self.process.host.name}: {action.__name__} {arguments[0]}")
        try:
            action(*arguments)
        except (OSError, SheepdogError, Quit, http.client.HTTPException, Unanswered) as error:
            self.world.log(f"{self.name} gets {error!r}")
            raise Unanswered(repr(error)) from None
        finally:
            self._is_stepping = False

    def possible(self, key):
        return self._values[key] | self._unsure[key].keys()

    def _read(self, key, _=None):
        possible, found = self.possible(key), self.get(key)
        kernel.marks[f"{self.name}: a value is read"] += found is not None
        assert found in possible, f"{self.name} finds {_shown({found})} under {key}, and not {_shown(possible)}"

    def _change(self, key, value, send):
        """:param send: returns whether it has made the change."""
        former, self._unsure[key][value] = self._unsure[key].get(value), float("inf")
        try:
            is_made = send()
        except BaseException:
            self._unsure[key][value] = kernel.now
            raise
        self._unsure[key][value] = former
        if former is None:
            del self._unsure[key][value]
        if is_made:
            self._values[key] = {value}
        return is_made

    def _replace(self, key, value):
        self._change(key, value, lambda: self.put(key, value, exclusive=False))

    def _create(self, key, value):
        possible = self.possible(key)
        if self._change(key, value, lambda: self.put(key, value, exclusive=True)):
            assert None in possible, f"{self.name} creates {key}, although it has {_shown(possible)}"
        else:
            assert possible != {None}, f"{self.name} cannot create {key}, although it does not exist"

    def _delete(self, key, _):
        possible = self.possible(key)
        if not self._change(key, None, lambda: self.delete(key)):
            assert None in possible, f"{self.name} cannot delete {key}, although it has {_shown(possible)}"

    def settle(self, since_s):
        """The cluster has become healthy, so a change that had failed before that time replaces no later one."""
        for key, unsure in self._unsure.items():
            for value in [value for value, failed_s in unsure.items() if failed_s < since_s]:
                self._values[key].add(value)
                del unsure[value]

    def check(self):
        """A healthy cluster answers for every key."""

        def is_answered(key):
            try:
                self._exclusively(self._read, key)
            except Unanswered:
                return False
            return True

        def read_all():
            for key in KEYS:
                self.world.until(lambda key=key: is_answered(key), f"{self.name} to read {key}", pause_s=1)

        self.process.spawn(read_all).join()


def _shown(values):
    return " or ".join(sorted("nothing" if one is None else repr(one[:8]) for one in values))


class Attributes(Keys):
    """As ``dog vdi setattr`` and ``getattr``."""

    def __init__(self, world, volume_name):
        self._volume = volume_name.encode()
        super().__init__(world, "attributes")

    def _call(self, session, key, flags, value=b"", refusal=Result.NO_OBJ):
        """The response, or None for that refusal."""
        body = Attribute(name=self._volume, key=key.encode(), value=value).pack()
        response = session.call(Op.GET_VDI_ATTR, flags=flags, variant=bytes(32), body=body)
        assert response.result != Result.NO_VDI, f"{self.name} hears that its volume does not exist"
        if response.result not in (Result.SUCCESS, refusal):
            raise Unanswered(f"result {response.result:#x}")
        return None if response.result else response

    def _session(self):
        return self.world.commands._session(self.process.host)

    def get(self, key):
        with self._session() as session:
            if (response := self._call(session, key, 0)) is None:
                return None
            found = volume.unpack_vdi_reply(response)
            oid = attribute_oid(found.vid, found.attr_id)
            stored = Attribute.unpack(volume.read_object(session.call, oid, ATTRIBUTE_BYTES))
            return None if stored.is_tombstone else stored.value

    def put(self, key, value, *, exclusive):
        with self._session() as session:
            flags = Flag.CREAT | Flag.EXCL if exclusive else Flag.CREAT
            return self._call(session, key, flags, value, Result.VDI_EXIST) is not None

    def delete(self, key):
        with self._session() as session:
            return self._call(session, key, Flag.DEL) is not None


class Bucket(Keys):
    def __init__(self, world):
        self._exists = False
        super().__init__(world, "s3")

    def _request(self, method, path, expected, body=None, **headers):
        if not self.process.host.powered:
            raise Unanswered("its host is down")
        if not self._exists and (method, path) != ("PUT", ""):
            self._request("PUT", "", (200, 409))
            self._exists = True
        with closing(http.client.HTTPConnection(LOOPBACK, S3_PORT, timeout=PATIENCE_S)) as connection:
            connection.request(method, f"/bucket{path}", body, headers)
            response = connection.getresponse()
            status, data = response.status, response.read()
        if status >= 500:
            raise Unanswered(f"status {status}")
        assert status in expected, f"{self.name} gets {status} to {method} {path}: {data[:200]}"
        return status, data

    def get(self, key):
        """Sometimes it also lists the bucket."""
        if self.random.random() < 0.3:
            possible = {one: self.possible(one) for one in KEYS}
            listed = re.findall(r"<Key>(\w+)</Key>", self._request("GET", "", (200,))[1].decode())
            for one, values in possible.items():
                is_right = values != {None} if one in listed else None in values
                assert is_right, f"{self.name} lists {listed}, although {one} has {_shown(values)}"
        status, data = self._request("GET", f"/{key}", (200, 404))
        return data if status == 200 else None

    def put(self, key, value, *, exclusive):
        headers = {"If-None-Match": "*"} if exclusive else {}
        return self._request("PUT", f"/{key}", (200, 412) if exclusive else (200,), value, **headers)[0] == 200

    def delete(self, key):
        return bool(self._request("DELETE", f"/{key}", (204,)))
